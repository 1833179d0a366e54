"""The timeline of a release: each day's traffic and values, edits of the flag file, and changes of model versions."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace
from pydantic import BaseModel

from contracts.durations import DAY, HOUR, MINUTE, Instant
from contracts.flag_files.model_names import parse_model
from contracts.flags import Contract
from contracts.releases.steps import Step
from contracts.text.formatting import share
from contracts.times import to_datetime
from readout.decide.explain.release_steps import describe_outcome
from readout.format import join_names, moment, to_second
from readout.observe.metadata import FlagMetadata
from readout.observe.release.timeline_steps import read_steps
from readout.result import ExperimentRow, ReleaseTimeline, TimelineMilestone
from sinks.committing.first_windows import merge_first_windows
from sinks.snapshot import LakeSnapshot
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import FIRST_MARGIN
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan, enclosing_span

_STEPS: Final = {
    MINUTE // 6: 5 * MINUTE,
    MINUTE: 45 * MINUTE,
    5 * MINUTE: 3 * HOUR,
    15 * MINUTE: 8 * HOUR,
    HOUR: DAY,
    6 * HOUR: 4 * DAY,
    DAY: 120 * DAY,
    7 * DAY: ALL_TIME.until,
}
"""Maps each possible time step of a timeline to the maximum duration of a release that is shown with that step."""

_SET_BY_STEPS: Final = ("states", "decisionDate", "decisionTime", "allocation")


class _FirstUse(NamedTuple):
    """The first answer of a dated version of a model."""

    family: str
    """The model without its date; empty if the route has only one model."""
    time: Instant
    model: str


def read_timeline(population: ExperimentPopulation, metadata: FlagMetadata, now: Instant) -> ReleaseTimeline:
    """Return the timeline from the experiment's first call to its last, or to its finish if that was long ago."""
    experiment = population.experiment
    used = _span_of_calls(experiment)
    if used is None:
        return ReleaseTimeline()

    step = next(step for step, longest in _STEPS.items() if used.length <= longest)
    spans = [TimeSpan(start, start + step) for start in range(used.since // step * step, used.until, step)]
    plans = {release.version: release.plan for release in metadata.releases if release.plan}
    milestones = [
        *_steps(experiment, metadata.steps, used),
        *_edits(experiment, plans, now),
        *_model_changes(experiment),
    ]
    return ReleaseTimeline(
        step=step / 1_000_000,
        days=read_steps(population, spans),
        milestones=sorted(milestones, key=lambda milestone: milestone.at),
    )


def with_present_steps(timeline: ReleaseTimeline, experiment: FlagExperiment, steps: Sequence[Step]) -> ReleaseTimeline:
    """Return the timeline of an earlier comparison, with the steps that were taken since."""
    used = _span_of_calls(experiment)
    if used is None or not timeline.days:
        return timeline
    others = [milestone for milestone in timeline.milestones if milestone.kind != "step"]
    milestones = [*_steps(experiment, steps, used), *others]
    return replace(timeline, milestones=sorted(milestones, key=lambda milestone: milestone.at))


def describe_outages(experiment: FlagExperiment, entered: TimeSpan, steps: Sequence[Step]) -> Iterator[str]:
    """Say which time is left out because it is offline. A release plan's steps name the incident of each pause."""
    for outage in experiment.spans_of_states(["offline"], entered.since):
        until = "on" if outage.until == ALL_TIME.until else f"to {moment(to_datetime(outage.until))} UTC"
        span = f"from {moment(to_datetime(outage.since))} {until}"
        causes = [step.resumes for step in steps if step.resumes and outage.since < step.since_us <= outage.until]
        incidents = [*dict.fromkeys(cause.incident_id[:8] for cause in causes)]
        reason = f"the pause {span}, for incident {join_names(incidents)}" if incidents else f"offline {span}"
        yield f"Left out for all variations: {reason}."


def describe_restarts(population: ExperimentPopulation) -> Iterator[str]:
    """Say which comparisons restarted after a route changed, and which continued since both routes changed alike."""
    for candidate, since in population.candidates.items():
        restart = f"The comparison of {candidate} restarted on {moment(to_datetime(since))} UTC"
        if since and since == population.experiment.reassigned_at:
            yield (
                f"{restart}, because the flag service assigned units anew after the pause. Earlier units no longer "
                "count. If too little time is left, start a new test."
            )
        elif since > max(population.experiment.span.since, population.experiment.returned_at):
            yield f"{restart}, when a route or the assignment unit changed."
        changes = [
            moment(to_datetime(time)) for time in population.experiment.shared_changes(candidate) if time > since
        ]
        if changes:
            yield (
                f"The routes of {candidate} and {population.control} changed in the same way on "
                f"{join_names(changes)} UTC. Earlier units still count."
            )


def list_experiments(experiment: FlagExperiment, flag: LakeSnapshot) -> Iterator[ExperimentRow]:
    """Yield the experiments of the flag, oldest first. Flag files give the times that lie outside of the survey.

    The survey of a past experiment lacks the flag's latest calls, so the newest experiment lasts until the flag's last
    event. The manifests have the first call of the days that the experiment itself has skipped.
    """
    covered = experiment.covered
    for key, start in experiment.calendar.starts.items():
        used = enclosing_span(version.used for version in experiment.versions if version.contract.experiment_key == key)
        if covered != ALL_TIME:
            declared = TimeSpan(start, experiment.calendar.span_of(key).until)
            if experiment.lacks_latest_calls and declared.until == ALL_TIME.until:
                declared = TimeSpan(start, flag.time_limits[1] + 1)
            used = _complete_span(used, declared, covered) if declared.length else used
        if used and experiment.skipped_until and key == experiment.contract.experiment_key:
            used = TimeSpan(_first_call(experiment, flag) or used.since, used.until)
        since, until = (to_second(to_datetime(time)) for time in used) if used else (None, None)
        yield ExperimentRow(key=key, from_=since, until=until)


def _first_call(experiment: FlagExperiment, flag: LakeSnapshot) -> Instant | None:
    """Return when the first fact of an experiment began; None if the manifests do not say."""
    first_windows = merge_first_windows(manifest.first_windows for manifest in flag.manifests) or {}
    versions = {version.contract.version for version in experiment.experiment_versions}
    return min((time for version, time in first_windows.items() if version in versions), default=None)


def _span_of_calls(experiment: FlagExperiment) -> TimeSpan | None:
    shown = experiment.span.intersection(experiment.covered)
    finished_at = experiment.calendar.finished_at(experiment.contract)
    if finished_at and experiment.covered.until != ALL_TIME.until:  # the later days are read only for corrections
        shown = shown.intersection(TimeSpan(ALL_TIME.since, finished_at + FIRST_MARGIN))
    return experiment.traffic.extent(shown.contains(experiment.traffic.first))


def _complete_span(used: TimeSpan | None, declared: TimeSpan, covered: TimeSpan) -> TimeSpan | None:
    """Return the span of an experiment's calls, with the declared time for each end that was not surveyed."""
    is_current = declared.until == ALL_TIME.until
    if used is None:
        has_no_calls = is_current or declared.intersection(covered) == declared
        return None if has_no_calls else declared

    since, until = declared
    if covered.since <= since < covered.until:
        since = used.since
    if is_current or covered.since <= until < covered.until:
        until = used.until
    return TimeSpan(since, until)


def _steps(experiment: FlagExperiment, steps: Sequence[Step], used: TimeSpan) -> Iterator[TimelineMilestone]:
    """Yield the steps that the experiment's release plan has taken since the first call."""
    for step in steps:
        if step.experiment_key == experiment.contract.experiment_key and step.since_us > used.since:
            yield TimelineMilestone(to_second(to_datetime(step.since_us)), "step", describe_outcome(step))


def _edits(experiment: FlagExperiment, plans: Mapping[str, str], now: Instant) -> Iterator[TimelineMilestone]:
    """Yield the edits of the flag file, each at the time of the last call before it.

    An edit that no call has followed yet is shown at `now`. Edits before the first call are left out. `plans` has the
    version of the plan from which a version was made. What a step has changed is no edit, apart from exclusions.
    """
    versions = experiment.experiment_versions
    last_call = 0
    for position, (before, after) in enumerate(pairwise(versions), 1):
        last_call = max(last_call, before.used.until if before.used else 0)
        plan = plans.get(after.contract.version)
        changes_exclusions = set(before.contract.exclusions) != set(after.contract.exclusions)
        is_step = plan and plan == plans.get(before.contract.version) and not changes_exclusions
        text = _describe_edit(before.contract, after.contract, ignored=_SET_BY_STEPS if plan else ())
        if not last_call or not text or is_step:
            continue

        has_later_calls = any(version.used for version in versions[position:])
        time = to_second(to_datetime(last_call if has_later_calls else now))
        changes_the_past = not plan and _changes_the_past(before.contract, after.contract, last_call)
        yield TimelineMilestone(time, "correction" if changes_exclusions or changes_the_past else "edit", text)


def _describe_edit(before: Contract, after: Contract, ignored: Collection[str]) -> str:
    """Return a text such as "Changed states and allocation (control 50%, candidate 50%)"; empty if nothing changed."""
    fields = [*_changed_fields(before.flag, after.flag), *_changed_fields(before.experiment, after.experiment)]
    fields = [name for name in fields if name not in ignored]
    if "allocation" in fields and after.allocation:
        shares = ", ".join(f"{name} {share(value)}" for name, value in after.allocation.items())
        fields[fields.index("allocation")] = f"allocation ({shares})"
    return f"Changed {join_names(fields)}" if fields else ""


def _changed_fields(before: BaseModel | None, after: BaseModel | None) -> Iterator[str]:
    """Yield the names, as the flag file writes them, of the fields that differ between two versions of a section."""
    if after is None:
        return
    for name, field in type(after).model_fields.items():
        if getattr(before, name, None) != getattr(after, name):
            yield str(field.alias)


def _changes_the_past(before: Contract, after: Contract, time: Instant) -> bool:
    """Return whether an edit changes a state from over an hour earlier."""
    state_starts = {since for contract in (before, after) for _, since in contract.states}
    past_starts = [since for since in state_starts if since < time - HOUR]
    for since in past_starts:
        old_state = before.state_at(since) or "offline"  # a flag is offline before its first state
        new_state = after.state_at(since) or "offline"
        if old_state != new_state:
            return True
    return False


def _model_changes(experiment: FlagExperiment) -> Iterator[TimelineMilestone]:
    """Yield the times at which a provider began to answer with another dated version of the planned model."""
    for variation in experiment.contract.variations:
        for old, new in pairwise(_first_uses_of_versions(experiment, variation)):
            if old.family == new.family:  # an agent may run several different models
                text = f"New model version in {variation}: {new.model}, was {old.model}"
                yield TimelineMilestone(to_second(to_datetime(new.time)), "model", text)


def _first_uses_of_versions(experiment: FlagExperiment, variation: str) -> list[_FirstUse]:
    """Return when each dated version of a variation's planned models first answered, ordered by model and time."""
    traffic = experiment.traffic
    route = experiment.contract.variations[variation]
    is_answer = traffic.is_variation(variation) & ~traffic.is_incident & experiment.span.contains(traffic.first)
    planned_models = {model for model, *_ in traffic.route.values if model and route.accepts_model(model)}

    uses_by_version = defaultdict[tuple[str, str], list[_FirstUse]](list)  # a version may have several spellings
    for model in planned_models:
        ran_model = traffic.route.where(lambda reported_model, *_, model=model: reported_model == model)
        used = traffic.extent(is_answer & ran_model)
        parsed = parse_model(model)
        if used and parsed.snapshot:  # the snapshot is the date in a model's name
            family = parsed.model if route.models else ""  # only a route with several models has to tell them apart
            uses_by_version[family, parsed.snapshot].append(_FirstUse(family, used.since, model))
    return sorted(min(uses) for uses in uses_by_version.values())
