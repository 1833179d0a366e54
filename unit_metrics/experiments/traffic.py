"""The calls of a flag, counted by time slot, variation and route."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Final, Self

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import MINUTE, Instant
from contracts.flags import ROUTE_COLUMNS
from contracts.wire.route_settings import HELPER_MODELS, STEP_MODELS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from unit_metrics.experiments.call_reports import REPORT_COLUMNS, CallReport, encode_reports
from unit_metrics.experiments.time_steps import StepCounts
from unit_metrics.kernel.calls import find_evaluations
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import render
from unit_metrics.tasks.reader import SnapshotReader

SLOT: Final = 5 * MINUTE

_EVENTS_SINCE: Final = """
    SELECT coalesce(epoch_us(max(greatest(events_since, facts_since))), 0) FROM retention WHERE flag_key = ?
"""

_COUNTED_CALLS: Final = pa.schema(
    {
        "slot": pa.int64(),
        **dict.fromkeys(["contract_version", "variation", "assignment_unit", *ROUTE_COLUMNS, "event"], pa.string()),
        **dict.fromkeys(["fell_back", "is_incident", "has_segments"], pa.bool_()),
        **dict.fromkeys(["calls", "first", "last"], pa.int64()),
    }
)

_TOTALS: Final = {"has_segments": "any", "calls": "sum", "first": "min", "last": "max"}
_CALL_KINDS: Final = [name for name in _COUNTED_CALLS.names if name not in _TOTALS]


@dataclass(frozen=True, slots=True)
class TrafficCounts:
    """Columns with one row per time slot and kind of call, in order of time."""

    slot: Integers
    calls: Integers
    first: Integers
    last: Integers
    """The times of the row's first and last call, in µs."""
    version: DictionaryColumn
    variation: DictionaryColumn
    unit: DictionaryColumn
    """The assignment unit that the calls name; None for data that was stored in the lake formats 1 and 2."""
    route: DictionaryColumn
    """The model, prompt version, retrieval profile and settings that ran; None for each unreported part."""
    settings: Sequence[str]
    """The names of the settings that `route` keeps."""
    event: DictionaryColumn
    is_evaluation: Booleans
    """Whether the exposures are flag evaluations, which assign a unit but run no route."""
    is_incident: Booleans
    """Whether the calls used a fallback, failed or were cancelled, so that they do not show the variation's route."""
    is_unanswered: Booleans
    """Whether the calls failed or were cancelled, without a fallback."""
    has_segments: bool
    """Whether any exposure names segments."""
    events_since: Instant
    """Earlier events were deleted because of their age; their facts stand in for them."""
    rows: pa.Table
    """All of this as a table, which `TrafficQuery.update` can continue."""

    @classmethod
    def of(cls, rows: pa.Table, settings: Sequence[str], events_since: Instant) -> Self:
        """Convert the merged rows of a `TrafficQuery`."""
        model, *others = (DictionaryColumn.encode(rows[dimension]) for dimension in ROUTE_COLUMNS)
        route = model.zip_with(*others)
        variation = DictionaryColumn.encode(rows["variation"])
        event = DictionaryColumn.encode(rows["event"])
        is_evaluation = find_evaluations(
            variation.codes,
            event.codes,
            names_route=route.where(lambda *report: any(report)),
            fell_back=rows["fell_back"].to_numpy(),
            is_unanswered=rows["is_incident"].to_numpy(),
        )
        return cls(
            slot=rows["slot"].to_numpy(),
            calls=rows["calls"].to_numpy(),
            first=rows["first"].to_numpy(),
            last=rows["last"].to_numpy(),
            version=DictionaryColumn.encode(rows["contract_version"]),
            variation=variation,
            unit=DictionaryColumn.encode(rows["assignment_unit"]),
            route=route,
            settings=settings,
            event=event,
            # Rows from facts have no event name, and never count as flag evaluations. A fact stores only its first
            # exposure's route, so its later exposures may have been real calls.
            is_evaluation=is_evaluation & event.where(bool),
            is_incident=rows["is_incident"].to_numpy(),
            is_unanswered=rows["is_incident"].to_numpy() & ~rows["fell_back"].to_numpy(),
            has_segments=bool(rows["has_segments"].to_numpy().any()),
            events_since=events_since,
            rows=rows,
        )

    def is_variation(self, variation: str) -> Booleans:
        """Return which rows belong to a variation."""
        return self.variation.where(lambda name: name == variation)

    def extent(self, rows: Booleans) -> TimeSpan | None:
        """Return the span from the first to the last call of these rows; None if there are no rows."""
        if not rows.any():
            return None
        return TimeSpan(int(self.first[rows].min()), int(self.last[rows].max()) + 1)

    def by_slot(self, rows: Booleans) -> Integers:
        """Return the calls of these rows in each slot that has any traffic."""
        return np.add.reduceat(self.calls * rows, self._slot_starts) if len(rows) else self.calls

    @property
    def slot_times(self) -> Integers:
        """The start of each slot that has any traffic."""
        return self.slot[self._slot_starts] * SLOT

    @property
    def running_total(self) -> tuple[Integers, Integers]:
        """The start and the end of each slot that has any traffic, and the number of calls up to these times."""
        totals = np.concatenate([[0], np.add.reduceat(self.calls, self._slot_starts).cumsum()])
        return np.add.outer(self.slot_times, [0, SLOT - 1]).ravel(), totals.repeat(2)[1:-1]

    @property
    def _slot_starts(self) -> Integers:
        return np.flatnonzero(np.diff(self.slot, prepend=-1))


@dataclass(frozen=True, slots=True)
class TrafficQuery:
    """Counts a flag's calls in each part of a snapshot, and merges the counts."""

    flag_key: str
    settings: Sequence[str]
    events_since: Instant

    @classmethod
    def of(cls, connection: duckdb.DuckDBPyConnection, flag_key: str, named_settings: Iterable[str]) -> Self:
        """Return the query of a flag, whose flag files name these route settings."""
        [(events_since,)] = connection.execute(_EVENTS_SINCE, [flag_key]).fetchall()
        return cls(flag_key, sorted({*named_settings, STEP_MODELS, HELPER_MODELS}), events_since)

    @property
    def selection(self) -> RecordSelection:
        """The exposures to pass to `count`."""
        columns = ["event_time", "contract_version", "segments", *REPORT_COLUMNS]
        return RecordSelection(self.flag_key, ["exposure"], columns, self.events_since)

    def count(self, exposures: pa.RecordBatch) -> pa.RecordBatch:
        """Count a batch of exposures by slot and kind of call."""
        versions = DictionaryColumn.encode(exposures["contract_version"])
        described = versions.zip_with(encode_reports(exposures, self.settings))
        counts = StepCounts.of(described, to_microseconds(exposures["event_time"]), SLOT)

        has_segments = exposures["segments"].null_count < len(exposures)
        descriptions = [_describe(version, CallReport(*report)) for version, report in described.values]
        texts = pa.RecordBatch.from_pylist(descriptions, _COUNTED_CALLS).take(counts.value.codes)
        numbers = {"slot": counts.step, "calls": counts.rows, "first": counts.first, "last": counts.last}
        numbers["has_segments"] = np.full(len(counts.step), has_segments)
        return pa.record_batch([numbers.get(name, texts[name]) for name in texts.column_names], _COUNTED_CALLS)

    def finish_part(self, batches: Iterable[pa.RecordBatch], records: LakeRecords) -> pa.Table:
        """Return the calls of a part, given the results of `count`. Facts stand in for deleted exposures."""
        counts = [pa.Table.from_batches(batches, _COUNTED_CALLS)]
        if self.events_since:
            facts = records.tables.sql(render("experiments/traffic.sql", slot=SLOT, **asdict(self)))
            counts.append(facts.to_arrow_table().cast(_COUNTED_CALLS))
        return _add_up(counts)

    def merge(self, parts: Iterable[pa.Table]) -> TrafficCounts:
        rows = _add_up(parts).sort_by([(name, "ascending") for name in _CALL_KINDS])
        return TrafficCounts.of(rows, self.settings, self.events_since)

    def update(self, earlier: pa.Table, reader: SnapshotReader, since: Instant) -> TrafficCounts:
        """Return earlier counts, with the slots that begin from a time on counted again by a reader of that time."""
        is_recent = pc.field("slot") * SLOT >= since
        recent = pa.concat_tables(reader.map(self._count_part))
        return self.merge([earlier.filter(~is_recent), recent.filter(is_recent)])

    def _count_part(self, records: LakeRecords) -> pa.Table:
        return self.finish_part([self.count(exposures) for _, exposures in records.read(self.selection)], records)


def _add_up(counts: Iterable[pa.Table]) -> pa.Table:
    """Combine the rows of `_COUNTED_CALLS` that are of the same slot and kind of call."""
    groups = pa.concat_tables(counts).group_by(_CALL_KINDS, use_threads=False)
    return groups.aggregate([*_TOTALS.items()]).rename_columns(_COUNTED_CALLS.names)


def _describe(version: str, report: CallReport) -> dict[str, object]:
    summary = {"contract_version": version, "fell_back": bool(report.fallback_used), "is_incident": report.is_incident}
    return report._asdict() | summary
