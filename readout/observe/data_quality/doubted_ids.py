"""Summarises the doubted IDs of a candidate and control. `unit_metrics.entries.doubted_ids` explains their recount."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import Instant
from readout.observed import DoubtedIds
from sinks.time_selection import TimeSelection
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.doubted_ids import ID_FIELDS, IdField
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.tasks.reader import SnapshotReader

_ANY_PARTITION: Final = -1

_IDS_OF_EVENT: Final = """
    -- Hashes of call outcomes' IDs are those of their attempts.
    SELECT unit_id, if($is_request, coalesce(user_request_id, trace_id), event_id)
    FROM (
        SELECT unit_id, event_time, kind, event_id, user_request_id, trace_id FROM source.records
        UNION ALL SELECT unit_id, event_time, kind, event_id, user_request_id, trace_id FROM unjoined
        UNION ALL SELECT unit_id, event_time, kind, event_id, user_request_id, trace_id FROM unit_events
    )
    WHERE event_time = make_timestamptz($time)
    ORDER BY (hash(unit_id) = $unit)::INT
        + ($event_id IN (hash(event_id), hash(regexp_replace(event_id, '[.]call$|#.*', ''))))::INT DESC, kind, 1, 2
    LIMIT 1
"""


class _Example(NamedTuple):
    """An event with a doubted ID. Entries have only the hashes of its texts."""

    entered_at: Instant
    unit: int
    time: Instant
    event_id: int
    partition: int
    """Of the unit's entry; `_ANY_PARTITION` for a customer, whose events are in several."""


@dataclass(frozen=True, slots=True)
class _Doubts:
    """The doubts about one field among some units."""

    count: int
    example: _Example
    """Of the first unit with a doubt."""

    def __add__(self, other: _Doubts) -> _Doubts:
        return _Doubts(self.count + other.count, min(self.example, other.example))


def read_doubted_ids(reader: SnapshotReader, recounts: Iterable[Cohort]) -> list[DoubtedIds]:
    """Return the doubts about each field, given the cohorts of the recounts. The highest count is reported."""
    summaries = [cohort.summarise_both(_count_doubts) for cohort in recounts]
    doubted = []
    for field in ID_FIELDS:
        if candidates := [summary[field] for summary in summaries if field in summary]:
            doubts = max(candidates, key=lambda doubts: doubts.count)
            unit_id, example = _look_up(reader, field, doubts.example)
            doubted.append(DoubtedIds(field, doubts.count, example, unit_id))
    return doubted


def _look_up(reader: SnapshotReader, field: IdField, example: _Example) -> tuple[str, str]:
    """Return the unit's ID and the doubted ID of an event. This reads only the files that cover its time."""
    parameters = {"time": example.time, "unit": example.unit, "event_id": example.event_id}
    if example.partition != _ANY_PARTITION:
        reader = reader.for_partition(example.partition)
    with reader.reopen(TimeSelection([(example.time, example.time + 1)])) as of_time:
        rows = of_time.undivided.query(
            _IDS_OF_EVENT, parameters | {"is_request": field in {"userRequestId", "traceId"}}
        )
    unit_id, doubted_id = next(iter(rows), (None, None))
    return unit_id or "", doubted_id or ""


def _count_doubts(group: UnitGroup) -> dict[IdField, _Doubts]:
    if "doubts" not in group.entries.columns:
        return {}
    partitions = np.full(len(group), _ANY_PARTITION) if group.entries.layout.query.unit else group["partition"]
    doubts = {}
    for field, of_field in zip(ID_FIELDS, group["doubts"].flatten(), strict=True):
        counts, times, ids = (column.fill_null(0).to_numpy() for column in of_field.flatten())
        rows = np.flatnonzero(counts)
        if len(rows):
            earliest = rows[group.entered_at[rows] == group.entered_at[rows[0]]]
            columns = (
                column[earliest].tolist()
                for column in (group.entered_at, group["unit"], times, ids.view(np.uint64), partitions)
            )
            doubts[field] = _Doubts(int(counts.sum()), _Example(*min(zip(*columns, strict=True))))
    return doubts
