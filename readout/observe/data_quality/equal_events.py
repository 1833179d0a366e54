"""Counts the events without an ID that were taken for copies, because another has the same content and timestamp."""

from typing import Final

from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.duplicates import UNIT_EVENT_KEY

_IS_CHOSEN: Final = "event_id IS NULL AND event_time >= make_timestamptz($since)"

_WITH_FLAG: Final = f"""
    SELECT count(*) FROM unjoined WHERE flag_key = $flag_key AND reason = 'duplicate' AND {_IS_CHOSEN}
    UNION ALL
    SELECT count(*) - count(DISTINCT hash(unit_id, kind, event_time, checksum))
    FROM source.open_events
    WHERE flag_key = $flag_key AND {_IS_CHOSEN}
"""  # noqa: S608 - our own SQL

_WITHOUT_FLAG: Final = f"""
    SELECT count(*) - count(DISTINCT hash(unit_id, {UNIT_EVENT_KEY}))
    FROM unit_events
    WHERE list_contains($names, coalesce(guardrail, event)) AND {_IS_CHOSEN}
"""  # noqa: S608 - our own SQL


def count_equal_events(population: ExperimentPopulation, entered: TimeSpan) -> int:
    """Return their number since the first entry: among the flag's events, and those without a flag that it reads."""
    contract = population.history.contract
    counts = population.reader.query(_WITH_FLAG, {"flag_key": contract.flag_key, "since": entered.since})

    names = sorted({metric.event for metric in contract.plain_metrics if metric.event})
    if names and any(file.table == "unit_events" for file in population.reader.whole.snapshot.files):
        counts += population.reader.undivided.query(_WITHOUT_FLAG, {"names": names, "since": entered.since})
    return sum(count for (count,) in counts)
