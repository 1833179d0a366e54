"""The timeline of a release: each day's traffic and values, edits of the flag file, and changes of model versions."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from pydantic import BaseModel

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import Contract
from contracts.formatting import share
from contracts.model_names import parse_model
from contracts.times import to_datetime
from readout.format import join_names, moment, to_second
from readout.observe.timeline_steps import read_steps
from readout.result import ExperimentRow, ReleaseTimeline, TimelineMilestone
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.population import ExperimentPopulation
from unit_metrics.population.traffic import ALL_TIME, TimeSpan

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


def read_timeline(population: ExperimentPopulation, now: int) -> ReleaseTimeline:
    """Return the timeline from the experiment's first call to its last."""
    history = population.history
    traffic = population.history.traffic
    used = traffic.extent(history.span.contains(traffic.first))
    if used is None:
        return ReleaseTimeline()

    step = next(step for step, longest in _STEPS.items() if used.length <= longest)
    spans = [TimeSpan(start, start + step) for start in range(used.since // step * step, used.until, step)]
    milestones = [*_edits(history, now), *_model_changes(history)]
    return ReleaseTimeline(
        step=step / 1_000_000,
        days=read_steps(population, spans),
        milestones=sorted(milestones, key=lambda milestone: milestone.at),
    )


def describe_outages(history: ExperimentHistory, entered: TimeSpan) -> Iterator[str]:
    """Say which time is left out because the flag file marks it as offline."""
    for outage in history.spans_of_states(["offline"], entered.since):
        until = "on" if outage.until == ALL_TIME.until else f"to {moment(to_datetime(outage.until))} UTC"
        yield f"Left out for all variations: offline from {moment(to_datetime(outage.since))} {until}."


def describe_restarts(population: ExperimentPopulation) -> Iterator[str]:
    """Say which comparisons restarted within the experiment, and which went on after a change."""
    for candidate, since in population.candidates.items():
        if since > population.history.span.since:
            yield (
                f"The comparison of {candidate} restarted on {moment(to_datetime(since))} UTC, when a route or the "
                "assignment unit changed."
            )
        changes = [moment(to_datetime(time)) for time in population.history.shared_changes(candidate) if time > since]
        if changes:
            yield (
                f"The routes of {candidate} and {population.control} changed in the same way on "
                f"{join_names(changes)} UTC. Earlier units still count."
            )


def list_experiments(history: ExperimentHistory) -> Iterator[ExperimentRow]:
    """Yield the experiments of the flag, oldest first."""
    for key in dict.fromkeys(version.contract.experiment_key for version in history.versions):
        if key is None:
            continue

        used = [version.used for version in history.versions if version.used and version.contract.experiment_key == key]
        if not used:
            yield ExperimentRow(key=key, from_=None, until=None)
            continue

        since = min(span.since for span in used)
        until = max(span.until for span in used)
        yield ExperimentRow(key=key, from_=to_second(to_datetime(since)), until=to_second(to_datetime(until)))


def _edits(history: ExperimentHistory, now: int) -> Iterator[TimelineMilestone]:
    """Yield the edits of the flag file, each at the time of the last call before it."""
    last_call = 0
    for number, (before, after) in enumerate(pairwise(history.experiment_versions), 1):
        last_call = max(last_call, before.used.until if before.used else 0)
        has_traffic = any(version.used for version in history.experiment_versions[number:])
        time = last_call if has_traffic else now
        if last_call and (text := _describe_edit(before.contract, after.contract)):
            is_correction = _changes_the_past(before.contract, after.contract, last_call)
            yield TimelineMilestone(to_second(to_datetime(time)), "correction" if is_correction else "edit", text)


def _describe_edit(before: Contract, after: Contract) -> str:
    fields = [*_changed_fields(before.flag, after.flag), *_changed_fields(before.experiment, after.experiment)]
    if "allocation" in fields and after.allocation:
        shares = ", ".join(f"{name} {share(value)}" for name, value in after.allocation.items())
        fields[fields.index("allocation")] = f"allocation ({shares})"
    return f"Changed {join_names(fields)}" if fields else ""


def _changed_fields(before: BaseModel | None, after: BaseModel | None) -> Iterator[str]:
    for name, field in type(after).model_fields.items() if after else ():
        if getattr(before, name, None) != getattr(after, name):
            yield str(field.alias)


def _changes_the_past(before: Contract, after: Contract, time: int) -> bool:
    """Return whether an edit is retroactive: it changes the exclusions, or a state from over an hour earlier."""
    changes = {since for contract in (before, after) for _, since in contract.states if since < time - HOUR}
    states = ({before.state_at(since) or "offline", after.state_at(since) or "offline"} for since in changes)
    has_other_states = any(len(pair) > 1 for pair in states)
    return has_other_states or set(before.exclusions) != set(after.exclusions)


def _model_changes(history: ExperimentHistory) -> Iterator[TimelineMilestone]:
    """Yield the times at which a provider began to answer with another dated version of the planned model."""
    traffic = history.traffic
    is_answered = ~traffic.is_incident & history.span.contains(traffic.first)
    for name, route in history.contract.variations.items():
        first_calls: dict[tuple[str, str], tuple[int, str]] = {}
        for model in sorted({model for model, *_ in traffic.route.values if model and route.accepts_model(model)}):
            is_of_model = traffic.route.where(lambda ran, *_, model=model: ran == model)
            used = traffic.extent(is_of_model & traffic.is_variation(name) & is_answered)
            parsed = parse_model(model)
            if used and parsed.snapshot:
                version = (parsed.model if route.models else "", parsed.snapshot)
                first_calls[version] = min(first_calls.get(version, (ALL_TIME.until, "")), (used.since, model))

        in_order = sorted((family, *first) for (family, _), first in first_calls.items())
        for (old_family, _, old), (family, time, new) in pairwise(in_order):
            # Compare only versions of the same model, because an agent may run several different models.
            if family == old_family:
                yield TimelineMilestone(
                    to_second(to_datetime(time)), "model", f"New model version in {name}: {new}, was {old}"
                )
