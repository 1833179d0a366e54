"""The timeline of a release: each day's traffic and values, edits of the flag file, and changes of model versions."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np
from pydantic import BaseModel

from contracts.comparison import SummaryStats
from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import Contract
from contracts.formatting import share
from contracts.model_names import parse_model
from contracts.times import to_datetime
from readout.format import join_names, moment, round_significant, to_second
from readout.observe.calls import requests_with, units_with_fallback
from readout.observe.live.values import provisional_values
from readout.observe.samples import sample_of
from readout.observed import FAILURE_RATE, FALLBACK_RATE, metrics_by_role
from readout.result import DayRow, ExperimentRow, ReleaseTimeline, TimelineMilestone
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.population import RELEASE_SCOPE, ExperimentPopulation
from unit_metrics.population.traffic import ALL_TIME, SLOT, TimeSpan
from unit_metrics.population.values import GroupValues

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

_MIN_UNITS_PER_DAY: Final = 10
"""A day with fewer units gets no value, because its noise would only stretch the chart."""

_RATES: Final[Mapping[str, Callable[[UnitGroup], GroupValues]]] = {
    FALLBACK_RATE: units_with_fallback,
    FAILURE_RATE: partial(requests_with, counted="failures"),
}

_CALLS_BY_STEP: Final = """
    SELECT variation, epoch_us(event_time) // $step, count(*)
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'exposure' AND epoch_us(event_time) BETWEEN $since AND $until
    GROUP BY ALL
"""

_ByName = dict[str, dict[str, float]]
"""Values by name and variation."""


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
        days=[*_days(population, spans)],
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


def _days(population: ExperimentPopulation, spans: Sequence[TimeSpan]) -> Iterator[DayRow]:
    history = population.history
    provisional: list[_ByName] = [{} for _ in spans]
    means: list[_ByName] = [{} for _ in spans]
    incidents: list[_ByName] = [{} for _ in spans]

    def add(
        days: list[_ByName], name: str, cohort: Cohort, values: Iterable[GroupValues], quantile: float | None
    ) -> None:
        """Store each variation's values in `days`, which stands for the last `len(days)` time steps of the timeline."""
        summaries = cohort.map(
            partial(_summaries_by_day, spans[len(spans) - len(days) :], quantile), cohort.groups, values
        )
        for variation, daily_summaries in zip(cohort.names, summaries, strict=True):
            for summary, of_day in zip(daily_summaries, days, strict=True):
                if summary and summary.count >= _MIN_UNITS_PER_DAY:
                    of_day.setdefault(name, {})[variation] = round_significant(summary.value)

    units = {None, *(metric.unit for metric in history.contract.all_metrics)}
    for candidate in population.candidates:
        cohorts = {unit: population.cohort(candidate, RELEASE_SCOPE, unit) for unit in units}
        for metric in metrics_by_role(history.contract):
            measured = cohorts[metric.unit].measure(metric, so_far=population.is_provisional)
            add(means, metric.name, cohorts[metric.unit], measured.values, metric.quantile)
            if measured.pending_units:
                counted = max((number for number, of_step in enumerate(means, 1) if metric.name in of_step), default=0)
                values = [provisional_values(population, group, metric) for group in cohorts[metric.unit].groups]
                add(provisional[counted:], metric.name, cohorts[metric.unit], values, metric.quantile)
        for name, rate in _RATES.items():
            shares = [*map(rate, cohorts[None].groups)]
            if any(side.has_rows.any() for side in shares):
                add(incidents, name, cohorts[None], shares, None)

    starts = [to_datetime(span.since) for span in spans]
    return map(DayRow, starts, _count_calls(population, spans), means, incidents, provisional)


def _count_calls(population: ExperimentPopulation, spans: Sequence[TimeSpan]) -> list[dict[str, int]]:
    """Return the calls of each variation in each span."""
    history = population.history
    traffic = history.traffic
    is_in_experiment = history.span.contains(traffic.first)
    masks = {name: traffic.is_variation(name) & is_in_experiment for name in history.contract.variations}
    masks = {name: mask for name, mask in masks.items() if mask.any()}

    step = spans[0].length
    if step >= SLOT:
        return [
            {name: int(traffic.calls[mask & span.contains(traffic.first)].sum()) for name, mask in masks.items()}
            for span in spans
        ]

    # For a very short release, the time slots of `TrafficCounts` are too coarse, so count the calls again.
    parameters = {"flag_key": history.contract.flag_key, "step": step, **history.span._asdict()}
    rows = population.connection.execute(_CALLS_BY_STEP, parameters).fetchall()
    calls = {(name, number * step): count for name, number, count in rows}
    return [{name: calls.get((name, span.since), 0) for name in masks} for span in spans]


def _summaries_by_day(
    spans: Sequence[TimeSpan], quantile: float | None, group: UnitGroup, values: GroupValues
) -> list[SummaryStats | None]:
    weights = np.ones(len(group))
    return [sample_of(values, weights, quantile, group.rows_in(span)).summary for span in spans]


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
