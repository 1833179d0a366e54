"""The calls of a flag, counted by time slot, variation and route."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple, Self

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import MINUTE
from contracts.flags import ROUTE_COLUMNS
from contracts.route_settings import HELPER_MODELS, STEP_MODELS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.query.templates import render
from unit_metrics.unit_values.observations import NEVER
from unit_metrics.unit_values.requests import find_evaluations

SLOT: Final = 5 * MINUTE

_EVENTS_SINCE: Final = """
    SELECT coalesce(epoch_us(max(greatest(events_since, facts_since))), 0) FROM retention WHERE flag_key = ?
"""

_MERGED: Final = """
    WITH slots AS (
        SELECT
            * EXCLUDE (calls, first, last, has_segments),
            sum(calls)::BIGINT AS calls, min(first) AS first, max(last) AS last, bool_or(has_segments) AS has_segments
        FROM traffic_of_parts
        GROUP BY ALL
    )
    SELECT *, hash(variation, model_route, prompt_version, retrieval_profile, settings) AS report
    FROM slots
    ORDER BY ALL
"""


class TimeSpan(NamedTuple):
    """A time span in µs. It includes `since` and excludes `until`."""

    since: int
    until: int

    def contains(self, times: Integers) -> Booleans:
        return (times >= self.since) & (times < self.until)

    def intersection(self, other: "TimeSpan") -> "TimeSpan":
        """Return the overlap of two spans, which may be empty."""
        return TimeSpan(max(self.since, other.since), min(self.until, other.until))

    @property
    def length(self) -> int:
        return max(self.until - self.since, 0)


ALL_TIME: Final = TimeSpan(0, NEVER)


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
    report: npt.NDArray[np.uint64]
    """A hash of the variation and the route."""
    has_segments: bool
    """Whether any exposure names segments."""
    events_since: int
    """Earlier events were deleted because of their age; their facts stand in for them."""

    @classmethod
    def of(cls, rows: pa.Table, settings: Sequence[str], events_since: int) -> Self:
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
            report=rows["report"].to_numpy(),
            has_segments=bool(rows["has_segments"].to_numpy().any()),
            events_since=events_since,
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
    def _slot_starts(self) -> Integers:
        return np.flatnonzero(np.diff(self.slot, prepend=-1))


@dataclass(frozen=True, slots=True)
class TrafficQuery:
    """Counts a flag's calls in each part of a snapshot, and merges the counts."""

    flag_key: str
    settings: Sequence[str]
    events_since: int

    @classmethod
    def of(cls, connection: duckdb.DuckDBPyConnection, flag_key: str, named_settings: Iterable[str]) -> Self:
        """Return the query of a flag, whose flag files name these route settings."""
        [(events_since,)] = connection.execute(_EVENTS_SINCE, [flag_key]).fetchall()
        return cls(flag_key, sorted({*named_settings, STEP_MODELS, HELPER_MODELS}), events_since)

    def read_part(self, connection: duckdb.DuckDBPyConnection) -> pa.Table:
        return connection.sql(render("population/traffic.sql", slot=SLOT, **asdict(self))).to_arrow_table()

    def merge(self, connection: duckdb.DuckDBPyConnection, parts: Iterable[pa.Table]) -> TrafficCounts:
        rows = connection.from_arrow(pa.concat_tables(parts)).query("traffic_of_parts", _MERGED).to_arrow_table()
        return TrafficCounts.of(rows, self.settings, self.events_since)
