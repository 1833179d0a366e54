"""Accounts for the records that do not count: refused, lost, deleted, or outside the compared phase."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from contracts.durations import DAY, Instant
from contracts.text.formatting import count_of
from contracts.times import to_datetime
from readout.format import day, join_names, label, moment, plain
from readout.observe.data_quality.late_lake import find_time_before_lake
from readout.observe.data_quality.refused import MissingLetters, RefusedCounts
from readout.observed import RecordLosses
from sinks.time_selection import TimeSelection
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.history.calendar import look_back
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.views import count_unaccounted

_GAPS: Final = """
    SELECT kind, epoch_us(coalesce(since, until, recorded_at)), epoch_us(coalesce(until, recorded_at)), records,
        (SELECT count(*) FROM manifests)
    FROM gaps
    ORDER BY ALL
"""


def read_losses(population: ExperimentPopulation, entered: TimeSpan | None) -> tuple[RecordLosses, list[str]]:
    """Return the records that the compared phase lacks, and sentences about its gaps and a late lake.

    `entered` is the span from the first to the last entry; None without units.
    """
    connection = population.reader.metadata
    losses = replace(_count_dead_letters(population), unaccounted=count_unaccounted(connection))
    if entered is None:
        return losses, []

    lost_time_by_kind = Counter[str]()  # in µs; a gap in one of four partitions counts a quarter
    gaps: list[tuple[TimeSpan, int]] = []
    for kind, since, until, records, partitions in connection.sql(_GAPS).fetchall():
        overlap = TimeSpan(since, until + 1).intersection(entered)
        if overlap.length:
            lost_time_by_kind[kind] += overlap.length // partitions
            gaps.append((overlap, records or 0))

    # The share of the entry time that gaps cover, for the kind of event that has lost the most.
    expired_share = max(lost_time_by_kind.values(), default=0) / entered.length
    notes = [*_describe_gaps(gaps)]
    if before_lake := find_time_before_lake(population, entered):
        start, end = (moment(to_datetime(time)) for time in before_lake)
        notes.append(
            f"The lake began after the test: Kafka had deleted its older records, so those from {start} to {end} UTC "
            "may be missing, if it had traffic then. For the whole test, use the earlier lake or its backup."
        )
    return replace(losses, expired=min(expired_share, 1.0), is_lake_late=before_lake is not None), notes


def explain_uncounted_records(population: ExperimentPopulation) -> Iterator[str]:
    """Say where a flag's records went, for a readout in which no unit counts."""
    history = population.history
    traffic = population.history.traffic
    calls_by_place = Counter[str]()
    for time, calls in zip(traffic.first.tolist(), traffic.calls.tolist(), strict=True):
        calls_by_place[population.explain_no_entry(time)] += calls
    if history.covered != ALL_TIME:  # only some of those calls were read
        del calls_by_place["in another experiment"]
    if calls_by_place:
        places = join_names(f"{count_of(count, 'exposure')} {place}" for place, count in calls_by_place.items())
        yield f"Not counted: {places}."

    reasons = Counter[str]()
    for (_, reason), letters in MissingLetters(population).count(population.reader, [ALL_TIME]).items():
        reasons[reason] += letters.records
    if reasons:
        counts = join_names(f"{count:,} {plain(reason)}" for reason, count in sorted(reasons.items()))
        yield f"Dead letters of this flag: {counts}. See evidence dlq ls."


def describe_deleted(population: ExperimentPopulation, first_entry: Instant) -> Iterator[str]:
    """Say which units or metric values a readout lacks because retention has deleted their rows."""
    horizon = population.horizon
    history = population.history
    if first_entry < horizon.facts_since + DAY:  # the test probably began before the retention limit
        deleted = day(to_datetime(horizon.facts_since))
        yield f"Units from before {deleted} are not counted: their facts were deleted (EVIDENCE_KEEP_FACTS)."

    metrics = history.contract.plain_metrics
    known_since = {metric.name: horizon.kept_since(metric, history) for metric in metrics}
    if incomplete := [name for name, since in known_since.items() if since > first_entry]:
        deleted = day(to_datetime(max(known_since.values())))
        names = join_names(label(name).lower() for name in incomplete)
        yield f"Units from before {deleted} have no {names}: the events were deleted (EVIDENCE_KEEP_EVENTS)."


def lacks_deciding_data(population: ExperimentPopulation, entered: TimeSpan | None) -> bool:
    """Return whether retention has deleted units of the compared phase, or their values of a deciding metric."""
    horizon = population.horizon
    history = population.history
    contract = history.contract

    experiment_start = history.calendar.starts.get(contract.experiment_key or "", 0)
    phase_starts = (since for state, since in contract.states if state == population.phase)
    start = next(phase_starts, experiment_start)
    if max([start, *population.candidates.values()]) < horizon.facts_since:
        return True

    if entered is None:
        return False
    deciding = [part for metric in contract.all_metrics if metric.role != "other" for part in metric.parts]
    return any(horizon.kept_since(metric, history) > entered.since for metric in deciding)


def describe_stand_ins(population: ExperimentPopulation, entered: TimeSpan) -> Iterator[str]:
    """Say until when a readout uses facts in place of events: those were deleted, or stored in an early lake format."""
    traffic = population.history.traffic
    early_format = traffic.extent(traffic.unit.where(lambda name: name is None))  # it did not store assignment units
    early_format_until = early_format.until if early_format else 0
    deleted_until = population.horizon.events_since
    until = max(early_format_until, deleted_until)
    if until > entered.since:
        yield (
            f"Until {day(to_datetime(min(until, entered.until)))}, the lake lacks the exposures' segments. "
            "For that time, exclusions and attributes are taken from the facts."
        )


def _count_dead_letters(population: ExperimentPopulation) -> RecordLosses:
    """Return the losses of the compared phase that are dead letters."""
    history = population.history
    first_comparison_start = min(population.candidates.values(), default=0)
    spans = history.spans_of_states([population.phase], first_comparison_start)
    refused = Counter[str]()
    without_variation = 0
    units_without_exposure = {}
    for (variation, reason), letters in _read_refused_of_phase(population, spans).items():
        if variation is None:
            without_variation += letters.records
        elif reason == "no_exposure":
            units_without_exposure[variation] = letters.units
        else:
            refused[variation] += letters.records
    return RecordLosses(dict(sorted(refused.items())), unassigned=without_variation, unexposed=units_without_exposure)


def _read_refused_of_phase(
    population: ExperimentPopulation, spans: Sequence[TimeSpan]
) -> dict[tuple[str | None, str], RefusedCounts]:
    """Count the missing dead letters. If outcomes seem to lack their exposure, also search the preceding weeks."""
    contract = population.history.contract
    since, until = population.history.covered
    letters = MissingLetters(population)
    counts = letters.count(population.reader, spans)
    if since == ALL_TIME.since or all(reason != "no_exposure" for _, reason in counts):
        return counts

    with_earlier_weeks = TimeSelection([(since - look_back(contract), until)])
    with population.reader.reopen(with_earlier_weeks) as reader:
        return letters.count(reader, spans)


def _describe_gaps(gaps: Sequence[tuple[TimeSpan, int]]) -> Iterator[str]:
    """Yield one sentence about all gaps, given the span and the number of lost records of each."""
    if not gaps:
        return
    since = to_datetime(min(span.since for span, _ in gaps))
    until = to_datetime(max(span.until for span, _ in gaps))
    records = sum(count for _, count in gaps)
    lost = f"{count_of(records, 'record')} of all flags" if records else "Records"  # 0 means that the number is unknown
    yield f"Gap: {lost} lost between {moment(since)} and {moment(until)} UTC. See the SQL view gaps."
