"""Counts the events without an ID that equal another event. Each may be a copy, or an event of its own."""

# ruff: noqa: S608 - our own SQL

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, Final

from readout.observed import RecordLosses
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.duplicates import COPY_KEY_SQL, PLAIN_CHECKSUM_SQL
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import UNIT_EVENT_KEY

_IS_CHOSEN: Final = "event_id IS NULL AND event_time >= make_timestamptz($since)"
_IS_READ: Final = "list_contains($names, coalesce(guardrail, event))"
_IS_READ_OUTCOME: Final = f"kind = 'outcome' AND checksum IS NOT NULL AND {_IS_READ}"
_COLUMNS: Final = 'flag_key, unit_id, kind, event, guardrail, event_id, event_time, checksum, partition, "offset"'
_COUNTS: Final = "count(copy) - count(DISTINCT copy), count(content) - count(DISTINCT content)"
_CONTENT: Final = f"if({_IS_READ_OUTCOME}, hash(unit_id, {PLAIN_CHECKSUM_SQL}), NULL) AS content"

_WITH_FLAG: Final = f"""
    WITH records AS (
        SELECT {_COLUMNS}, true AS is_open FROM source.open_events WHERE NOT $open_events_have_ids
        UNION ALL
        SELECT {_COLUMNS}, false FROM events WHERE {_IS_READ_OUTCOME}
    ),
    hashed AS (
        SELECT if(is_open, hash(unit_id, {COPY_KEY_SQL}), NULL) AS copy, {_CONTENT}
        FROM records
        WHERE flag_key = $flag_key AND {_IS_CHOSEN}
    )
    SELECT {_COUNTS} FROM hashed
    UNION ALL
    SELECT count(*), 0 FROM unjoined WHERE flag_key = $flag_key AND reason = 'duplicate' AND {_IS_CHOSEN}
"""

_WITHOUT_FLAG: Final = f"""
    SELECT {_COUNTS}
    FROM (SELECT hash(unit_id, {UNIT_EVENT_KEY}) AS copy, {_CONTENT} FROM unit_events WHERE {_IS_READ} AND {_IS_CHOSEN})
"""


def with_equal_events(losses: RecordLosses, population: ExperimentPopulation, entered: TimeSpan) -> RecordLosses:
    """Add the equal events since the first entry: among the flag's events, and those without a flag that it reads.

    With a timestamp, they are dropped as copies. Without a timestamp, they all count; that number has only outcomes
    that a metric reads, and no rerouted records.
    """
    contract = population.history.contract
    names = sorted({metric.event for metric in contract.plain_metrics if metric.event})
    chosen = {"names": names, "since": entered.since}

    counts = [*chain(*population.reader.map(partial(_count_with_flag, chosen | {"flag_key": contract.flag_key})))]
    if names and any(file.table == "unit_events" for file in population.reader.whole.snapshot.files):
        counts += population.reader.undivided.query(_WITHOUT_FLAG, chosen)

    dropped = sum(count for count, _ in counts)
    counted = sum(count for _, count in counts)
    return replace(losses, equal_events=dropped, counted_equal_events=counted)


def _count_with_flag(parameters: Mapping[str, object], records: LakeRecords) -> list[tuple[Any, ...]]:
    known = {"open_events_have_ids": records.index.open_events_have_ids}  # if so, that saves a scan of them
    return [*records.connection.execute(_WITH_FLAG, {**parameters, **known}).fetchall()]
