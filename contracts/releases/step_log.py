"""What a flag's log of steps means for its current flag file: where the release is, and what is allowed."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise, takewhile
from typing import Literal

from msgspec.structs import replace

from contracts.durations import Instant
from contracts.releases.plan import STAGES, Stage
from contracts.releases.steps import OutageRecord, Split, Step, StepTerms

ReleaseState = Literal["not_started", "running", "expanded", "stopping", "stopped", "finished"]
"""Where a release is. docs/architecture.md has the diagram."""


@dataclass(frozen=True)
class StepLog:
    """A flag's whole log, as seen from one version of its flag file.

    A *release* is the steps under one experiment key. An *attempt* is a part of a release in which one route goes
    through the stages. A stop ends the attempt, unless the next stage resumes it. What the flag may serve, and which
    step is pending, do not depend on the experiment key.
    """

    records: Sequence[Step]
    """The flag's whole log, oldest first."""
    experiment_key: str | None
    terms: StepTerms

    @cached_property
    def state(self) -> ReleaseState:
        """The state into which the log folds. A stop counts from its approval, and any other step once it is taken."""
        if self.stop:
            return "stopped" if self.stop.status == "verified" else "stopping"
        if self.finish:
            return "finished"
        if self.current is None:
            return "not_started"
        return "expanded" if self.split.share == 1 else "running"

    @cached_property
    def stop(self) -> Step | None:
        """The stop that is pending or in effect. A stop of an earlier release counts until it is verified."""
        step = self.pending if self.pending and self.pending.kind == "stop" else self.last_taken
        if step is None or step.kind != "stop":
            return None
        return step if step.experiment_key == self.experiment_key or step.status != "verified" else None

    @property
    def is_stopped(self) -> bool:
        """Whether a stop is pending, or has ended this release's last attempt."""
        return self.stop is not None and (self.stop.is_pending or self.stop.experiment_key == self.experiment_key)

    @cached_property
    def all_steps(self) -> list[Step]:
        """The steps of all releases."""
        return newest_records(self.records)

    @cached_property
    def taken(self) -> list[Step]:
        """The steps of all releases that have changed the flag."""
        return [step for step in self.all_steps if step.is_taken]

    @cached_property
    def steps(self) -> list[Step]:
        """The steps of this release, and a step of the previous release for which it still waits."""
        awaited = (self.pending, self.stop)
        return [step for step in self.all_steps if step.experiment_key == self.experiment_key or step in awaited]

    @property
    def next_number(self) -> int:
        return max((record.number for record in self.records), default=0) + 1

    @property
    def last(self) -> Step | None:
        return self.all_steps[-1] if self.all_steps else None

    @property
    def pending(self) -> Step | None:
        return self.last if self.last and self.last.is_pending else None

    @property
    def pending_since(self) -> Instant | None:
        """When the pending step was approved, or the first of the equal steps that it has replaced."""
        pending = self.pending
        if pending is None:
            return None
        waiting = takewhile(lambda step: step.kind == pending.kind and not step.settled_at, reversed(self.all_steps))
        return min(step.approved_us for step in waiting)

    @property
    def last_taken(self) -> Step | None:
        """The step whose split the flag was left with. It may be of an earlier release or route."""
        return self.taken[-1] if self.taken else None

    @property
    def enforced(self) -> Step | None:
        """The last step taken, if a responder may move users to keep to it.

        Terms that the step did not record are a guess at what was approved, so then a person is asked.
        """
        last = self.last_taken
        return last if last and last.terms and not last.terms.is_inferred else None

    @property
    def last_attempt(self) -> list[Step]:
        """The steps of the flag's newest attempt, which may be of an earlier release or route."""
        return self._attempts[-1] if self._attempts else []

    @cached_property
    def attempt(self) -> list[Step]:
        """The steps that count for the flag file. There are none after a change of its key or its candidate's route."""
        approvals = [step for step in self.last_attempt if step.kind != "stop"] or self.last_attempt
        counts = approvals and approvals[-1].experiment_key == self.experiment_key and self.covers(approvals[-1])
        return self.last_attempt if counts or self.finish else []

    @property
    def is_return(self) -> bool:
        """Whether a winner has resumed its attempt. It takes a canary first, because at 100% it has no control."""
        step = last_stage_step(self.attempt)
        return step is not None and step.returns_to is not None

    @property
    def win(self) -> Step | None:
        """The step of the attempt that first gave the candidate all users."""
        return next((step for step in self.attempt if step.kind == "expand"), None)

    @property
    def outages(self) -> list[OutageRecord]:
        """The outages after which the attempt was resumed."""
        return [step.resumes for step in self.attempt if step.resumes]

    @property
    def measured_steps(self) -> list[Step]:
        """The steps whose units are compared: the attempt, unless a winner's canary must be judged by its own units."""
        stage = last_stage_step(self.attempt)
        is_winners_canary = stage and stage.returns_to and stage.kind == "canary"
        return self.attempt[self.attempt.index(stage) :] if stage and is_winners_canary else self.attempt

    @property
    def finish(self) -> Step | None:
        """The step that has finished this release. Only a rollback to an emergency route, and its end, may follow."""
        steps = (step for step in self.last_attempt if step.experiment_key == self.experiment_key)
        return next((step for step in steps if step.kind == "finish"), None)

    @property
    def is_control_retired(self) -> bool:
        """Whether a `finish` has retired the flag file's control, and no later release has served its route."""
        route = self.terms.control_route
        retired_by: Step | None = None
        for step in self.taken:
            if step.kind == "finish" and step.split.serves_candidate and self._has_same_control(step):
                retired_by = step
            elif retired_by and step.stage and step.terms and step.experiment_key != retired_by.experiment_key:
                retired_by = None if route in {step.terms.route, step.terms.control_route} else retired_by
        return retired_by is not None

    @cached_property
    def controls(self) -> set[str]:
        """The variations that were the control of a release. A person's rule may keep users on them."""
        return {step.control for step in self.taken}

    @property
    def later_release(self) -> Step | None:
        """After a revert of the flag file: the step by which a later release's candidate still has users."""
        last = self.last_taken
        if last is None or last.terms is None or not last.split.serves_candidate:
            return None
        is_known = last.terms.candidate in {self.terms.control, self.terms.candidate}
        was_left = last.experiment_key != self.experiment_key
        has_run = any(step.experiment_key == self.experiment_key for step in self.taken)
        return last if has_run and was_left and not is_known else None

    @property
    def current(self) -> Step | None:
        """The newest step of the attempt."""
        return self.attempt[-1] if self.attempt else None

    @property
    def split(self) -> Split:
        """The split of this release. Its exclusions outlast an attempt."""
        if self.current:
            return self.current.split
        earlier = [step for step in self.taken if step.experiment_key == self.experiment_key]
        return earlier[-1].split.stopped() if earlier else Split()

    @property
    def allowed(self) -> Split:
        """The most that was approved for the route of the flag file's candidate."""
        last = self.last_taken
        allowed = last.split if last and self.covers(last) else Split()
        pending = self.pending
        if pending is None or pending.stage is None or not self.covers(pending):
            return allowed
        if not allowed.serves_candidate:
            return pending.split
        # A person may apply a pending stage at any time. Its new exclusions are not due until then.
        share = max(allowed.share, pending.split.share)
        return Split.of(share, [*allowed.included, *pending.split.included], allowed.excluded)

    @property
    def stage(self) -> Stage | None:
        """The last stage of the attempt, even if it was stopped."""
        return _stage_of(self.attempt)

    @property
    def is_first_attempt(self) -> bool:
        """Whether no step was ever taken for this release, or for its candidate's route."""
        return not any(step.experiment_key == self.experiment_key or self.covers(step) for step in self.taken)

    @property
    def unconfirmed_writes(self) -> list[Step]:
        """The recent writes that a responder has begun without success. They may still reach the flag service.

        Once a later stage is taken, such a write gives the candidate to nobody new, unless that stage is stopped.
        """
        stages = [step.number for step in since_resumption(self.last_attempt) if step.stage]
        first = min(stages, default=0) if self.is_stopped else max(stages, default=0) + 1
        confirmed = {step.begun_at for step in self.taken}
        settled = {step.number for step in self.all_steps if step.is_taken or step.status == "dropped"}
        writes = (step for step in self.records if step.status == "applying" and step.begun_at not in confirmed)
        return [step for step in writes if step.number >= first and step.number in settled]

    def covers(self, step: Step) -> bool:
        """Return whether a step was approved for the route that the candidate has now."""
        return step.is_for(self.terms, self.experiment_key)

    def has_same_outcomes(self, steps: Sequence[Step]) -> bool:
        """Return whether no step was added, taken or abandoned since the log had these steps."""
        return [*map(_outcome, self.steps)] == [*map(_outcome, steps)]

    def split_before(self, step: Step) -> Split:
        """Return the split that a step has changed, or would change. Each release begins with control for everyone."""
        earlier = [other for other in self.taken if other.number < step.number]
        if not earlier or (step.stage and earlier[-1].experiment_key != step.experiment_key):
            return Split()
        return earlier[-1].split

    @cached_property
    def _attempts(self) -> list[list[Step]]:
        attempts: list[list[Step]] = []
        for step in self.taken:
            if attempts and _continues(attempts[-1], step):
                attempts[-1].append(step)
            else:
                attempts.append([step])
        return attempts

    def _has_same_control(self, step: Step) -> bool:
        """Return whether a step had the flag file's control: by its name within a release, and else by its route."""
        if step.terms is None:
            return False
        has_same_route = bool(self.terms.control_route) and step.terms.control_route == self.terms.control_route
        return has_same_route or (step.experiment_key, step.terms.control) == (self.experiment_key, self.terms.control)


def newest_records(records: Sequence[Step]) -> list[Step]:
    """Return each step of a log with its newest status. A new step drops an earlier step that is pending."""
    newest = {record.number: record for record in records}
    steps = [*newest.values()]
    for index, (step, following) in enumerate(pairwise(newest.values())):
        if step.is_pending:
            steps[index] = replace(step, status="dropped", detail=f"Step {following.number} has replaced it.")
    return steps


def last_stage_step(steps: Sequence[Step]) -> Step | None:
    """Return the newest of these steps that begins a stage."""
    return next((step for step in reversed(steps) if step.stage), None)


def since_resumption(attempt: Sequence[Step]) -> Sequence[Step]:
    """Return the steps of an attempt from its last resumption on; all its steps if it was never resumed."""
    resumptions = [
        position
        for position, (before, step) in enumerate(pairwise(attempt), 1)
        if step.resumes or (step.returns_to and before.kind == "stop")
    ]
    return attempt[max(resumptions, default=0) :]


def _continues(attempt: Sequence[Step], step: Step) -> bool:
    """Return whether a step belongs to an attempt: a stop, an exclusion, a resumption, or the route's next stage."""
    previous = attempt[-1]
    if step.experiment_key != previous.experiment_key:
        return False
    is_finished = any(earlier.kind == "finish" for earlier in attempt)
    if step.stage is None or step.resumes or step.returns_to or is_finished:
        return True

    reached = _stage_of(attempt)
    is_later_stage = reached is not None and STAGES.index(step.stage) > STAGES.index(reached)
    return previous.kind != "stop" and is_later_stage and previous.is_for(step.terms, step.experiment_key)


def _stage_of(attempt: Sequence[Step]) -> Stage | None:
    step = last_stage_step(attempt)
    return step.stage if step else None


def _outcome(step: Step) -> tuple[object, ...]:
    return step.number, step.approved_at, step.is_pending, step.is_taken
