"""Counts a test's records that the relay lost: dead letters, expired records, and values that are not numbers."""

from collections import Counter
from dataclasses import replace
from typing import Final

from contracts.durations import HOUR, Instant
from contracts.flags import Contract, Metric
from contracts.wire.markers import UNREADABLE_PREFIX, VERSION_MARKER
from readout.observed import RecordLosses
from sinks.relay_losses import LostEvent, RelayLetter, RelayLosses
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.duplicates import COPY_ORDER_SQL
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.conditions import in_entries, in_map, number_sql

_UNREADABLE: Final = f"""
    WITH marked AS (
        -- A row is an outcome that is marked as unreadable, or a version that may replace such an outcome.
        SELECT
            unit_id, copy, event_time, {{in_entries}} AS mark,
            source.value_of("values", '{VERSION_MARKER}') AS version
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'outcome' AND event IN $events AND coalesce(mark, version) IS NOT NULL
        QUALIFY row_number() OVER (PARTITION BY unit_id, copy ORDER BY {COPY_ORDER_SQL}) = 1
        UNION ALL
        SELECT unit_id, hash(event_id), event_time, {{in_map}} AS mark, NULL
        FROM source.current_unit_events
        WHERE kind = 'outcome' AND event IN $events AND mark IS NOT NULL
            AND ($has_other_unit OR unit_id IN (SELECT unit_id FROM source.records WHERE flag_key = $flag_key))
    )
    SELECT count(DISTINCT (unit_id, copy))
    FROM marked
    WHERE mark IS NOT NULL AND epoch_us(event_time) BETWEEN $since AND $until
"""  # noqa: S608 - our own name


def with_relay_losses(
    losses: RecordLosses, relay: RelayLosses, population: ExperimentPopulation, entered: TimeSpan
) -> RecordLosses:
    """Add the records that the relay lost between the first entry and the end of the last unit's metric windows."""
    contract = population.experiment.contract
    metrics = _metrics_of_events(contract)
    until = entered.until + max((metric.window_us for metric in metrics), default=0)

    records = 0
    exposures = 0
    by_metric = Counter[str]()
    for letter in relay.letters:
        lost_events = _events_lost_in_test(letter, contract, entered.since, until)
        if lost_events:
            records += letter.records
        # An event of unknown kind may have been an exposure.
        if any(event.kind in {None, "exposure"} for event in lost_events):
            exposures += letter.records
        for metric in metrics:
            if any(_may_read(metric, event) for event in lost_events):
                by_metric[metric.name] += letter.records

    unreadable_by_field = {}  # several metrics may read the same field
    for metric in metrics:
        if metric.reads == "outcome" and metric.field:
            count = _count_unreadable(population, metric, entered)
            unreadable_by_field[metric.kinds_and_events, metric.field] = count
            by_metric[metric.name] += count
    records += sum(unreadable_by_field.values())

    readings = {name: count for name, count in by_metric.items() if count}
    return replace(losses, unrelayed=records, unrelayed_exposures=exposures, unrelayed_readings=readings)


def may_affect_flag(event: LostEvent, contract: Contract) -> bool:
    """Return whether a flag may have used a lost event. A field that the relay could not read is None."""
    experiment_key = contract.experiment.key if contract.experiment else None
    if event.flag not in {None, contract.flag_key, experiment_key}:
        return False
    return event.kind in {None, "exposure"} or any(_may_read(metric, event) for metric in _metrics_of_events(contract))


def _events_lost_in_test(letter: RelayLetter, contract: Contract, since: Instant, until: Instant) -> list[LostEvent]:
    """Return the events of a relay's dead letter that a flag may have used between two times.

    An event that was published with an unreadable value is left out, since `_count_unreadable` counts it.
    """
    if letter.timestamp * 1000 < since:  # an event happens before its record is written
        return []
    events = [event for event in letter.lost if may_affect_flag(event, contract) and not event.is_published]
    # Only the start of the hour of a lost event is known, so the hour that contains `since` counts too.
    return [event for event in events if event.hour is None or since - HOUR < event.hour <= until]


def _metrics_of_events(contract: Contract) -> list[Metric]:
    """Return the metrics that read events: no ratios, and no metrics of warehouse tables."""
    return [metric for metric in contract.plain_metrics if not metric.table]


def _may_read(metric: Metric, event: LostEvent) -> bool:
    """Return whether a metric may read a lost event, whose kind and name are None if they are unknown."""
    return event.kind in {None, metric.reads} and event.name in {None, *metric.events}


def _count_unreadable(population: ExperimentPopulation, metric: Metric, entered: TimeSpan) -> int:
    """Count the outcomes in the test whose value of a metric's field the relay could not read as a number."""
    parameters = {
        "flag_key": population.experiment.contract.flag_key,
        "events": [*metric.events],
        "has_other_unit": metric.unit is not None,
        "since": entered.since,
        "until": entered.until + metric.window_us,
    }
    mark = f"{UNREADABLE_PREFIX}{metric.field}"
    query = _UNREADABLE.format(in_entries=number_sql(mark, in_entries), in_map=number_sql(mark, in_map))
    [(count,)] = population.reader.undivided.query(query, parameters)
    return int(count)
