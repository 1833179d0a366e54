"""Turns a flag file with a release plan, and the steps taken so far, into an ordinary flag file with `states`.

Workers publish the result to the lake, so the join, the rules, the views and the readout need not know about plans.

A restart begins a new *attempt*, whose stages are the `states`. After a rollback for failures, a step with `resumes`
continues the attempt instead, and the pause becomes the state `offline`. `readout.decide.release.resumption` decides
who may resume.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, time, timedelta
from functools import cached_property, lru_cache
from typing import Final

from ruamel.yaml.comments import CommentedMap

from contracts.durations import DAY
from contracts.flag_files.exclusions import AttributeValue
from contracts.flag_files.fields import State
from contracts.flags import Contract, load_contract
from contracts.releases.commands import command
from contracts.releases.offline_times import with_offline_times
from contracts.releases.plan import SHARE_DIGITS, STAGES, OfflineTime, ReleasePlan, Stage
from contracts.releases.step_log import StepLog
from contracts.releases.steps import ADOPTED, EVERYONE, RouteParts, Split, Step, StepTerms, route_changes
from contracts.times import MIN_TIME, format_time, to_microseconds
from contracts.yaml.edits import add_exclusions, add_retired, dump_yaml, inline
from contracts.yaml.lines import read_yaml

STATE_OF_STAGE: Final[Mapping[str, State]] = {
    "internal": "internal",
    "canary": "canary",
    "ab": "ab",
    "expand": "decision",
    "finish": "cleanup",
}

DEFAULT_FINISH_AFTER: Final = 7 * DAY

_WEEK: Final = timedelta(weeks=1)
_WAY_BACK: Final[tuple[Stage, ...]] = ("canary", "expand")


@dataclass(frozen=True)
class PlannedFlag:
    """A flag file that has a release plan, with the flag's log of steps."""

    file: Contract
    records: tuple[Step, ...] = ()

    @property
    def plan(self) -> ReleasePlan:
        if self.file.plan is None:
            raise ValueError(f"{self.file.file} has no release plan")
        return self.file.plan

    @cached_property
    def step_log(self) -> StepLog:
        return StepLog(self.records, self.file.experiment_key, self.terms)

    @property
    def terms(self) -> StepTerms:
        """What a step that is approved now is for."""
        return StepTerms(
            control=self.control,
            candidate=self.candidate,
            route=_route_parts(self.file, self.candidate),
            control_route=_route_parts(self.file, self.control),
            test_us=self.file.plan.test if self.file.plan else None,
        )

    @property
    def control(self) -> str:
        return self.file.control or "control"

    @property
    def candidate(self) -> str:
        names = (*self.file.allocation, *self.file.candidates)  # a flag without a plan may have no allocation
        return next((name for name in names if name != self.control), self.control)

    @property
    def exclusions(self) -> list[AttributeValue]:
        """The exclusions of the flag file that a flag service can apply: those with an attribute and a value."""
        return [excluded for excluded in self.file.excluded_values if excluded.value is not None]

    @property
    def stages(self) -> tuple[Stage, ...]:
        """The stages of the present attempt."""
        return _WAY_BACK if self.step_log.is_return else self.plan.stages

    @property
    def next_stage(self) -> Stage | None:
        """The stage that comes next: the first one after a stop, and None after the last one."""
        stage = self.step_log.stage
        if self.step_log.finish:
            return None
        if stage is None or self.step_log.is_stopped:
            return self.plan.stages[0]
        return next((later for later in self.stages if STAGES.index(later) > STAGES.index(stage)), None)

    @property
    def winner(self) -> str | None:
        """The variation that the release has left with all users; None while it runs, and before it begins."""
        step_log = self.step_log
        last = step_log.finish or (step_log.stop if step_log.is_stopped else step_log.current)
        if last is None or last.is_pending:
            return None
        if not last.split.serves_candidate:
            return self.control
        return self.candidate if last.split.share == 1 else None

    def stop_command(self, variation: str | None) -> str | None:
        """Return the command that takes a variation, or any candidate, away from its users; None if no step can."""
        can_stop = variation in {self.candidate, None} and self.rollback_target != self.candidate
        return command("stop", self.file.flag_key) if can_stop else None

    @property
    def retired(self) -> str | None:
        """The variation of this release that no rollback may serve."""
        if self.step_log.is_control_retired:
            return self.control
        return self.candidate if self.step_log.finish and self.winner == self.control else None

    @property
    def roles(self) -> Contract:
        """The flag file with all retired variations. A rollback needs no more of `contract`, which takes 80 ms."""
        if self.retired is None:
            return self.file
        retired = (*self.file.flag.retired, self.retired)
        return replace(self.file, flag=self.file.flag.model_copy(update={"retired": retired}))

    @cached_property
    def allowed(self) -> Mapping[str, Split]:
        """The audience that each variation may have with its present route. A variation without an entry has none.

        The baseline and a declared fallback may have all users. So may a variation without a route, such as `false`.
        """
        rollback = self.file.flag.rollback
        unlimited = {name for name in self.file.variations if not _route_parts(self.file, name)}
        if rollback and rollback.default_variation:
            unlimited.add(rollback.default_variation)
        unlimited -= {self.control, self.candidate, *self.file.flag.retired}
        if self.is_baseline(self.control) and self.retired != self.control:
            unlimited.add(self.control)

        # After a revert of the flag file, its candidate may be the control of a later release.
        last = self.step_log.last_taken
        if last and last.control == self.candidate and self.is_baseline(self.candidate):
            unlimited.add(self.candidate)
        return {self.candidate: self.step_log.allowed} | dict.fromkeys(unlimited, EVERYONE)

    @cached_property
    def granted(self) -> Mapping[str, Split]:
        """What is allowed without a pending step. Dropping such a step moves no user, so it is no reduction."""
        return PlannedFlag(self.file, tuple(self.step_log.taken)).allowed

    @property
    def reduced_variations(self) -> set[str]:
        """The variations that have had more users than they may have now. Old conversations may keep them."""
        audience = self.granted[self.candidate]
        earlier_splits = (step.split for step in self.step_log.taken if step.candidate == self.candidate)
        was_reduced = any(split.exceeds(audience) for split in earlier_splits)
        return self.former_variations | ({self.candidate} if was_reduced else set())

    @property
    def former_variations(self) -> set[str]:
        """The variations that have had users under a step, and are allowed none now."""
        granted = self.step_log.controls | {step.candidate for step in self.step_log.taken if step.stage}
        with_users = {name for name, audience in self.allowed.items() if audience.serves_candidate}
        is_control_edited = not self.is_baseline(self.control)
        return granted - with_users - ({self.control} if is_control_edited else set())

    def is_baseline(self, variation: str) -> bool:
        """Return whether a variation runs the route of the last approval's control, or of its winner.

        A change that both variations of that approval have got, such as a shared prompt, keeps the approval.
        """
        approvals = [*filter(_approves_routes, self.step_log.taken)]
        terms = approvals[-1].terms if approvals else None
        if terms is None:
            return True

        # Each approved route, with the name and the route of the variation that it was compared with.
        baselines = [(terms.control_route, terms.candidate, terms.route)]
        if approvals[-1].split.share == 1:
            baselines.append((terms.route, terms.control, terms.control_route))
        for route, other, other_route in baselines:
            changes = route_changes(route, _route_parts(self.file, variation))
            if other != variation and other in self.file.variations:
                changes -= route_changes(other_route, _route_parts(self.file, other))
            if not changes:
                return True
        return False

    @property
    def test_end(self) -> datetime | None:
        """When the A/B test ends. Without a pause, it ends at midnight if it takes a week, or recorded no terms."""
        test = next((step for step in self.step_log.measured_steps if step.kind == "ab"), None)
        if test is None or test.since is None:
            return None
        length = timedelta(microseconds=(test.terms or self.terms).test_us or 0)
        end = test.since.astimezone(UTC) + length
        has_whole_days = length >= _WEEK or (test.terms is not None and test.terms.is_inferred)
        return self._after_pauses(test, _next_midnight(end) if has_whole_days else end)

    @property
    def stage_deadline(self) -> datetime | None:
        """When the running stage must be decided. Before the test, that is a week after the stage could have ended."""
        step = next((step for step in self.step_log.measured_steps if step.kind == self.step_log.stage), None)
        if step is None or step.since is None or self.step_log.state != "running":
            return None
        if step.kind == "ab":
            return self.test_end
        planned_time = self.plan.canary_time if step.kind == "canary" else None
        return self._after_pauses(step, step.since + timedelta(microseconds=planned_time or 0) + _WEEK)

    @property
    def finish_due_at(self) -> datetime | None:
        """When the candidate will have had all users for long enough to retire control."""
        since = next((step.since for step in reversed(self.step_log.attempt) if step.kind == "expand"), None)
        return since and since + timedelta(microseconds=self.plan.finish_after or DEFAULT_FINISH_AFTER)

    @property
    def rollback_target(self) -> str:
        """The variation that a rollback for harm serves. It is the candidate itself if nothing else is left."""
        target = self.file.rollback_target or self.control
        return self.candidate if target == self.retired else target

    def split_of(self, stage: Stage) -> Split:
        """Return the split of a stage. It keeps all exclusions, and nobody who has the candidate loses it."""
        shares = {"internal": 0, "canary": self.plan.canary, "ab": self.file.allocation[self.candidate], "expand": 1}
        before = self.step_log.split
        included = before.included if before.serves_candidate else self.plan.internal_users
        return Split.of(max(shares[stage], before.share), included, [*before.excluded, *self.exclusions])

    @lru_cache(maxsize=1_024)  # noqa: B019 - takes 80 ms, and workers ask for an equal flag every few seconds
    def contract(self) -> Contract:
        """Return the ordinary flag file that stands for the plan after these steps. Comments are kept."""
        content = read_yaml(self.file.text, self.file.file).content
        experiment = content["experiment"]
        position = [*experiment].index("release")
        del experiment["release"]
        experiment.ca.items.pop("release", None)

        finish = self.step_log.finish
        steps = [step for step in self.step_log.attempt if finish is None or step.number <= finish.number]
        stages = {step.kind: step for step in reversed(self.step_log.measured_steps)}  # each stage as it began
        states = _states([step for step in steps if step.kind in STATE_OF_STAGE], self.plan.offline)
        experiment.insert(position, "states", states)
        if end := self.test_end:
            if end.time() != time():
                experiment.insert(position, "decisionTime", format_time(to_microseconds(end), "microseconds"))
            experiment.insert(position, "decisionDate", end.date().isoformat())
        if self.plan.goal:
            experiment["goal"] = self.plan.goal
        if compared := stages.get("ab") or stages.get("canary"):
            share = compared.split.share
            experiment["allocation"] = inline({self.control: round(1 - share, SHARE_DIGITS), self.candidate: share})

        # Internal users keep the candidate. They are not assigned at random, so they are left out from the canary on.
        unrandomised = compared.split.included if compared else ()
        left_out = [*self.step_log.split.excluded, *unrandomised]
        add_exclusions(content, [segment for segment in left_out if segment not in self.file.exclusions])
        if self.retired:
            add_retired(content["flag"], self.retired)
        return load_contract(dump_yaml(content), self.file.file)

    def _after_pauses(self, stage: Step, deadline: datetime) -> datetime:
        """Return a stage's deadline, moved by the length of each pause that began before it."""
        for step in self.step_log.attempt:
            is_resumption = step.kind == stage.kind and step.number > stage.number
            if is_resumption and step.resumes and step.since and step.resumes.since < deadline:
                deadline += step.since - step.resumes.since
        return deadline


def describe_route(file: Contract, variation: str) -> str:
    """Return a variation's name with what it runs, as in `v3 (gpt-5)`."""
    route = _route_text(file, variation)
    return f"{variation} ({route})" if route else variation


def describe_role(file: Contract, variation: str) -> str:
    """Return a variation's role and model, unless its name is its role: `the control gpt-5 (variation candidate)`."""
    role = "candidate" if variation in file.allocation else "fallback"
    if variation == file.control:
        role = "control"
    if variation == role or variation not in file.variations:
        return variation
    return " ".join(filter(None, ["the", role, _route_text(file, variation), f"(variation {variation})"]))


def _approves_routes(step: Step) -> bool:
    """Return whether a step approves its routes. A reduction, or the finish after a stop, merely records them."""
    is_final_win = step.kind == "finish" and step.split.serves_candidate
    return step.stage is not None or is_final_win or step.detail == ADOPTED


def _route_text(file: Contract, variation: str) -> str:
    parts = _route_parts(file, variation) if variation in file.variations else ()
    return ", ".join(value for _, value in parts)


def _route_parts(file: Contract, variation: str) -> RouteParts:
    """Return what a variation runs. The value of a number flag is its route; `true` and `false` say nothing."""
    value = file.flag.variations[variation]
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    parts = {"value": str(value)} if is_number else file.variations[variation].parts
    return tuple(sorted(parts.items()))


def _states(stages: Sequence[Step], offline: Sequence[OfflineTime]) -> list[CommentedMap]:
    """Return the entries of `states`. Their times ascend even if the clocks of the steps disagree.

    A pause is `offline`. Once a winner has all users again, its canary is a part of that pause.
    """
    if not stages:
        return [inline({"state": "offline", "from": format_time(MIN_TIME)})]

    starts: list[tuple[State, datetime]] = []
    for step in stages:
        if step.resumes and starts and starts[-1][0] != "offline":
            starts.append(("offline", step.resumes.since))
        if step is stages[-1] or not (step.returns_to and step.kind == "canary"):
            starts.append((STATE_OF_STAGE[step.kind], step.since or step.approved_at))

    ascending = []
    since = 0
    for state, start in starts:
        since = max(to_microseconds(start), since + 1)
        ascending.append((state, since))
    states = with_offline_times(ascending, [(span.from_, span.until) for span in offline])
    return [inline({"state": state, "from": format_time(since, "microseconds")}) for state, since in states]


def _next_midnight(moment: datetime) -> datetime:
    return datetime.combine(moment.date(), time(), UTC) + timedelta(days=moment.time() != time())
