"""Summarises the doubted IDs of a candidate and control. `unit_metrics.entries.recount` explains the recount."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from readout.observed import DoubtedIds
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.entries import EntryTable, UnitGroup
from unit_metrics.entries.packed_columns import unpack
from unit_metrics.entries.recount import ID_FIELDS, IdField


@dataclass(frozen=True, slots=True)
class _Doubts:
    """The doubts about one field among some units."""

    count: int
    example: tuple[int, str, str]
    """The entry time, the unit ID and the doubted ID of the first unit with a doubt."""

    def __add__(self, other: _Doubts) -> _Doubts:
        return _Doubts(self.count + other.count, min(self.example, other.example))


def needs_recount(cohort: Cohort) -> bool:
    """Return whether any unit has a doubted ID, in any scope. A dropped exposure may be what keeps a unit out."""
    return cohort.units.control.entries.summarise(_count_doubted_entries) > 0


def read_doubted_ids(recounts: Iterable[Cohort]) -> list[DoubtedIds]:
    """Return the doubts about each field, given the cohorts of a recount. The highest count is reported."""
    summaries = [cohort.summarise_both(_count_doubts) for cohort in recounts]
    doubted = []
    for field in ID_FIELDS:
        if candidates := [summary[field] for summary in summaries if field in summary]:
            doubts = max(candidates, key=lambda doubts: doubts.count)
            _, unit_id, example = doubts.example
            doubted.append(DoubtedIds(field, doubts.count, example, unit_id))
    return doubted


def _count_doubted_entries(block: EntryTable) -> int:
    return sum(int(unpack(block.columns["needs_recount"], rows).sum()) for rows in block.members.values())


def _count_doubts(group: UnitGroup) -> dict[IdField, _Doubts]:
    doubts = {}
    for field in ID_FIELDS:
        counts = group[f"doubts_{field}"]
        rows = np.flatnonzero(counts)
        if len(rows):
            entered_at = int(group.entered_at[rows[0]])
            earliest = rows[group.entered_at[rows] == entered_at]
            unit_ids, ids = (group[name].take(earliest).to_pylist() for name in ("unit_id", f"doubted_{field}"))
            unit_id, example = min(zip(unit_ids, ids, strict=True))
            doubts[field] = _Doubts(int(counts.sum()), (entered_at, unit_id, example or ""))
    return doubts
