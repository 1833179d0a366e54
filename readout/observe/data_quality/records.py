"""Accounts for the records that do not count: refused, lost, deleted, or outside the compared phase."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, get_args

from contracts.durations import DAY, Instant
from contracts.metrics.intervals import ControlAndCandidate
from contracts.text.formatting import count_of
from contracts.times import to_datetime
from readout.dead_letter_result import Excuse
from readout.format import day, join_names, label, moment, plain, shortlist
from readout.observe.data_quality.late_lake import find_time_before_lake
from readout.observe.data_quality.refused.counts import ANY_FAULT, LetterCount, MissingLetters
from readout.observed import RecordLosses, StrayRecords, StrayUnits, UnitlessRecords
from sinks.time_selection import TimeSelection
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.calendar import look_back
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.views import count_unaccounted

_GAPS: Final = """
    SELECT kind, epoch_us(coalesce(since, until, recorded_at)), epoch_us(coalesce(until, recorded_at)), records,
        (SELECT count(*) FROM manifests)
    FROM gaps
    ORDER BY ALL
"""


def read_losses(population: ExperimentPopulation, entered: TimeSpan | None) -> tuple[RecordLosses, list[str]]:
    """Return the records that the compared phase lacks, and sentences about its waivers, gaps and a late lake.

    `entered` is the span from the first to the last entry; None without units.
    """
    connection = population.reader.metadata
    letters = _read_letters_of_phase(population)
    losses = replace(_sum_letters(letters, population), unaccounted=count_unaccounted(connection))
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
    notes = [*_describe_waivers(letters), *_describe_gaps(gaps)]
    if before_lake := find_time_before_lake(population, entered):
        start, end = (moment(to_datetime(time)) for time in before_lake)
        notes.append(
            f"The lake began after the test: Kafka had deleted its older records, so those from {start} to {end} UTC "
            "may be missing, if it had traffic then. For the whole test, use the earlier lake or its backup."
        )
    return replace(losses, expired=min(expired_share, 1.0), is_lake_late=before_lake is not None), notes


def explain_uncounted_records(population: ExperimentPopulation) -> Iterator[str]:
    """Say where a flag's records went, for a readout in which no unit counts."""
    experiment = population.experiment
    traffic = population.experiment.traffic
    calls_by_place = Counter[str]()
    is_read = traffic.last >= experiment.covered.since
    for time, calls in zip(traffic.first[is_read].tolist(), traffic.calls[is_read].tolist(), strict=True):
        calls_by_place[population.explain_no_entry(time)] += calls
    if experiment.covered != ALL_TIME:  # only some of those calls were read
        del calls_by_place["in another experiment"]
    if calls_by_place:
        places = join_names(f"{count_of(count, 'exposure')} {place}" for place, count in calls_by_place.items())
        period = f" since {day(to_datetime(experiment.skipped_until))}" if experiment.skipped_until else ""
        yield f"Not counted{period}: {places}."

    reasons = Counter[str]()
    letters = MissingLetters(population).count(population.reader, [ALL_TIME])
    for group in letters:
        if group.standing in {"missing", "unexposed"}:
            reasons[group.reason] += group.records
    if reasons:
        counts = join_names(f"{count:,} {plain(reason)}" for reason, count in sorted(reasons.items()))
        yield f"Dead letters of this flag: {counts}. See evidence dlq ls."
    yield from _describe_waivers(letters)


def describe_deleted(population: ExperimentPopulation, first_entry: Instant) -> Iterator[str]:
    """Say which units or metric values a readout lacks because retention has deleted their rows."""
    horizon = population.horizon
    experiment = population.experiment
    if first_entry < horizon.facts_since + DAY:  # the test probably began before the retention limit
        deleted = day(to_datetime(horizon.facts_since))
        yield f"Units from before {deleted} are not counted: their facts were deleted (EVIDENCE_KEEP_FACTS)."

    metrics = experiment.contract.plain_metrics
    known_since = {metric.name: horizon.kept_since(metric, experiment) for metric in metrics}
    if incomplete := [name for name, since in known_since.items() if since > first_entry]:
        deleted = day(to_datetime(max(known_since.values())))
        names = join_names(label(name).lower() for name in incomplete)
        yield f"Units from before {deleted} have no {names}: the events were deleted (EVIDENCE_KEEP_EVENTS)."


def lacks_deciding_data(population: ExperimentPopulation, entered: TimeSpan | None) -> bool:
    """Return whether retention has deleted units of the compared phase, or their values of a deciding metric."""
    horizon = population.horizon
    experiment = population.experiment
    contract = experiment.contract

    experiment_start = experiment.calendar.starts.get(contract.experiment_key or "", 0)
    phase_starts = (since for state, since in contract.states if state == population.phase)
    start = next(phase_starts, experiment_start)
    if max([start, *population.candidates.values()]) < horizon.facts_since:
        return True

    if entered is None:
        return False
    deciding = [part for metric in contract.all_metrics if metric.role != "other" for part in metric.parts]
    return any(horizon.kept_since(metric, experiment) > entered.since for metric in deciding)


def describe_stand_ins(population: ExperimentPopulation, entered: TimeSpan) -> Iterator[str]:
    """Say until when a readout uses facts in place of events: those were deleted, or stored in an early lake format."""
    traffic = population.experiment.traffic
    early_format = traffic.extent(traffic.unit.where(lambda name: name is None))  # it did not store assignment units
    early_format_until = early_format.until if early_format else 0
    deleted_until = population.horizon.events_since
    until = max(early_format_until, deleted_until)
    if until > entered.since:
        yield (
            f"Until {day(to_datetime(min(until, entered.until)))}, the lake lacks the exposures' segments. "
            "For that time, exclusions and attributes are taken from the facts."
        )


def _read_letters_of_phase(population: ExperimentPopulation) -> list[LetterCount]:
    """Count the missing dead letters. If outcomes seem to lack their exposure, also search the preceding weeks."""
    experiment = population.experiment
    first_comparison_start = min(population.candidates.values(), default=0)
    spans = experiment.spans_of_states([population.phase], first_comparison_start)
    missing = MissingLetters(population)
    letters = missing.count(population.reader, spans)

    since, until = experiment.covered
    if since != ALL_TIME.since and any(group.reason == "no_exposure" for group in letters):
        with_earlier_weeks = TimeSelection([(since - look_back(experiment.contract), until)])
        with population.reader.reopen(with_earlier_weeks) as reader:
            letters = missing.count(reader, spans)

    return [group for group in letters if group.why is None or _is_compared(group, population)]


def _is_compared(group: LetterCount, population: ExperimentPopulation) -> bool:
    """Return False for the records of another variation, such as `off`. Waiving them changes nothing in this test."""
    return group.variation in {None, population.control, *population.candidates}


def _sum_letters(letters: Sequence[LetterCount], population: ExperimentPopulation) -> RecordLosses:
    """Return the losses that are dead letters."""
    strays = defaultdict[str | None, list[LetterCount]](list)  # by fault
    rejected = []
    units_without_exposure = Counter[str]()
    records = Counter[str]()  # by standing
    for group in letters:
        records[group.standing] += group.records
        if group.standing == "stray":
            strays[group.fault].append(group)
        elif group.standing == "unexposed" and group.variation is not None:
            units_without_exposure[group.variation] += group.units
        elif group.standing == "missing":
            rejected.append(group)

    refused = Counter[str | None]()
    for group in rejected:
        refused[group.variation] += group.records

    compared = [group for group in rejected if _is_compared(group, population)]
    records["other_variation"] = records["missing"] - sum(group.records for group in compared)

    any_fault = strays.pop(ANY_FAULT, [])
    # One unit's records cannot differ significantly, and a wrong flag may be different for each unit.
    by_fault = [groups for groups in strays.values() if sum(group.units for group in groups) > 1]
    cohorts = {name: population.cohort(name) for name in population.candidates if any_fault}
    return RecordLosses(
        {name: refused[name] for name in sorted(filter(None, refused))},
        unassigned=refused[None],
        unexposed=dict(units_without_exposure),
        strays={name: _sum_strays(any_fault, cohort) for name, cohort in cohorts.items()},
        strays_by_fault={
            name: [_sum_strays(groups, cohort) for groups in by_fault] for name, cohort in cohorts.items()
        },
        unitless=_sum_unitless(letters),
        waived=records["waived"],
        excused={excuse: records[excuse] for excuse in get_args(Excuse) if records[excuse]},
        reasons=sorted({group.reason for group in compared if group.fault is None}),
        examples_without_flag=sorted({group.fault: group.example for group in compared if group.fault}.values()),
    )


def _sum_unitless(letters: Sequence[LetterCount]) -> list[UnitlessRecords]:
    by_event = defaultdict[str, list[LetterCount]](list)
    for group in letters:
        if group.standing == "unrelated" and group.fault is not None:
            by_event[group.fault].append(group)
    return [
        UnitlessRecords(event, sum(group.records for group in groups), groups[0].example)
        for event, groups in by_event.items()
    ]


def _sum_strays(strays: Sequence[LetterCount], cohort: Cohort) -> StrayRecords:
    """Sum the stray records of a cohort by period, since junk may have begun or ended while the split was another."""
    units = defaultdict[int, Counter[str | None]](Counter)  # by their number of records, and variation
    expected_in_control = defaultdict[int, float](float)
    example = ""
    for period in cohort.periods:
        control_share = period.control / (period.control + period.candidate)
        for group in strays:
            if group.variation in cohort.names and period.since <= (group.stray_entry or 0) < period.until:
                units[group.per_unit][group.variation] += group.units
                expected_in_control[group.per_unit] += group.units * control_share
                example = group.example

    groups = [
        StrayUnits(
            per_unit, ControlAndCandidate(*(counts[name] for name in cohort.names)), expected_in_control[per_unit]
        )
        for per_unit, counts in sorted(units.items())
    ]
    return StrayRecords(groups, example)


def _describe_waivers(letters: Sequence[LetterCount]) -> Iterator[str]:
    """Yield one sentence that says how many records a person has waived, and why."""
    by_why = Counter[str]()
    for group in letters:
        if group.why is not None:
            by_why[group.why] += group.records
    if by_why:
        waivers = [f'{count_of(count, "rejected record")} ("{why}")' for why, count in by_why.most_common()]
        yield f"Waived, and not counted as missing: {shortlist(waivers)}. See evidence dlq history."


def _describe_gaps(gaps: Sequence[tuple[TimeSpan, int]]) -> Iterator[str]:
    """Yield one sentence about all gaps, given the span and the number of lost records of each."""
    if not gaps:
        return
    since = to_datetime(min(span.since for span, _ in gaps))
    until = to_datetime(max(span.until for span, _ in gaps))
    records = sum(count for _, count in gaps)
    lost = f"{count_of(records, 'record')} of all flags" if records else "Records"  # 0 means that the number is unknown
    yield f"Gap: {lost} lost between {moment(since)} and {moment(until)} UTC. See the SQL view gaps."
