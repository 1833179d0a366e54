"""Reads from the lake what became of one unit."""

from collections.abc import Collection, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from string import Template
from typing import Final, NamedTuple

import duckdb
import msgspec

from contracts.errors import UnknownUnit
from contracts.flags import Contract
from contracts.times import format_time
from contracts.wire.partitioners import murmur2_partition
from readout.format import with_visible_spaces
from readout.observe.unit.explanations import NO_FLAG
from readout.observe.unit.under_flag import Row, UnitRows, as_assigned_unit, as_other_units
from readout.unit_result import PathOfUnit, RecordOfUnit, UnitUnderFlag, UnitWindow
from sinks.committing.contract_store import contract_name, stored_contract
from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage
from unit_metrics.experiments.experiment import flag_keys
from unit_metrics.kernel.duplicates import COPY_ORDER_SQL, UNIT_EVENT_ORDER_SQL
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.views import AddViews, query_unit, read_experiment, read_with_retries

MAX_QUICK_RECORDS: Final = 500_000
"""In a lake with up to this many records, judging a unit takes a few seconds at most."""

_HERE: Final = Path(__file__).parent
_RECORDS: Final = Template((_HERE / "records.sql").read_text(encoding="utf-8")).safe_substitute(
    copy_order=COPY_ORDER_SQL, unit_event_order=UNIT_EVENT_ORDER_SQL
)
_WINDOWS: Final = (_HERE / "windows.sql").read_text(encoding="utf-8")
_SIMILAR_IDS: Final = """
    WITH units AS (
        -- DuckDB would move the filter below a DISTINCT, and compare the ID of each event.
        SELECT unnest(list(DISTINCT unit_id)) AS unit_id
        FROM (SELECT unit_id FROM source.facts UNION ALL SELECT unit_id FROM source.segments)
    )
    SELECT unit_id
    FROM units
    WHERE damerau_levenshtein(lower(unit_id), lower($unit)) <= 2
        -- The distance counts bytes: 3 for a zero-width space, or for another form of an accent.
        OR regexp_replace(strip_accents(unit_id), '\\p{Cf}', '', 'g')
            = regexp_replace(strip_accents($unit), '\\p{Cf}', '', 'g')
        OR ends_with(unit_id, $unit)
        OR ends_with($unit, unit_id)
    ORDER BY damerau_levenshtein(unit_id, $unit), unit_id
    LIMIT 3
"""

_ByFlag = dict[str | None, list[Row]]


class UnitLookup(NamedTuple):
    """The rows of a lake that name an ID. Finding them reads one partition; `judge` reads all units of their flags."""

    lake: str | Path
    unit: str
    records: _ByFlag
    """The key is None for records that belong to no known flag."""
    windows: list[Row]
    flags_with_other_units: list[str]
    """The flags that have a metric per customer, or per another unit that an attribute names."""
    lake_records: int
    """How many records the lake has read."""

    @classmethod
    def read(cls, lake: str | Path, unit: str, add_views: AddViews, progress: Progress = no_progress) -> UnitLookup:
        """Find the rows of an ID. `add_views` must create `open_units`. Raises the errors of `connect`."""
        progress("Finding records", None)
        return query_unit(lake, partial(_find_unit, lake, unit), unit, add_views)

    def preview(self) -> PathOfUnit | None:
        """Return the records and windows to show before `judge`; None if there are none, or if the lake is small."""
        if self.lake_records <= MAX_QUICK_RECORDS or not self.records:
            return None
        flags = [
            UnitUnderFlag(
                flag_key=flag_key,
                counts_as=None,
                why="",
                windows=msgspec.convert(self._windows_of(flag_key), list[UnitWindow]),
                records=msgspec.convert(rows, list[RecordOfUnit]),
            )
            for flag_key, rows in self.records.items()
        ]
        return PathOfUnit(unit_id=self.unit, flags=flags)

    def judge(self, progress: Progress = no_progress, open_engine: OpenEngine = LocalEngine) -> PathOfUnit:
        """Return how the ID counts, by flag: first as a customer or similar, then as an assigned unit.

        Raises UnknownUnit, and the errors of `connect`.
        """
        results = _read_as_other_units(self, progress, open_engine)
        flags_as_other_unit = {result.flag_key for result in results}

        records_by_flag = dict(self.records)
        if results:  # they already show the events that name a unit but no flag, whose fate is `by_unit`
            remaining = [row for row in records_by_flag.pop(None, []) if row["fate"] != "by_unit"]
            if remaining:
                records_by_flag[None] = remaining

        for flag_key, rows in records_by_flag.items():
            if flag_key is None:
                records = msgspec.convert(rows, list[RecordOfUnit])
                results.append(UnitUnderFlag(flag_key=None, counts_as=None, why=NO_FLAG, records=records))
                continue

            read = partial(as_assigned_unit, UnitRows(self.unit, flag_key, rows, self._windows_of(flag_key)))
            result = read_experiment(self.lake, flag_key, read, open_engine=open_engine, progress=progress)
            was_assigned = result.windows or result.counts_as
            if was_assigned or flag_key not in flags_as_other_unit:
                results.append(result)

        if not results:
            raise explain_unknown_unit(self.lake, self.unit)
        return PathOfUnit(unit_id=self.unit, flags=results)

    def _windows_of(self, flag_key: str | None) -> list[Row]:
        return [window for window in self.windows if window["flag_key"] == flag_key]


def _read_as_other_units(lookup: UnitLookup, progress: Progress, open_engine: OpenEngine) -> list[UnitUnderFlag]:
    """Return how an ID counts under each flag as a metric's own unit, such as a customer.

    That takes a pass over each flag's events. So it is done only if the ID may be a customer's: it has events that name
    no flag, or no records under any flag.
    """
    rows_of_any_flag = next(iter(lookup.records.values()), [])  # each flag lists all events that name no flag
    without_flag = [row for row in rows_of_any_flag if row["fate"] == "by_unit"]
    has_known_flag = any(flag_key is not None for flag_key in lookup.records)
    if has_known_flag and not without_flag:
        return []

    results: list[UnitUnderFlag] = []
    for flag_key in lookup.flags_with_other_units:
        unit_rows = UnitRows(lookup.unit, flag_key, lookup.records.get(flag_key, without_flag))
        read = partial(as_other_units, unit_rows)
        results += read_experiment(lookup.lake, flag_key, read, open_engine=open_engine, progress=progress)
    return results


def _find_unit(lake: str | Path, unit: str, connection: duckdb.DuckDBPyConnection) -> UnitLookup:
    """Return the unit's records by flag, its windows, and the flags that have a metric per customer or similar."""
    texts = dict(connection.sql("SELECT contract_version, text FROM source.contracts").fetchall())

    def contract_of(version: str) -> Contract:
        return stored_contract(contract_name(version), texts[version].encode())

    newest_versions = connection.sql(
        "SELECT DISTINCT ON (flag_key) contract_version FROM source.contracts ORDER BY flag_key, rowid DESC"
    )
    contracts = (contract_of(version) for (version,) in newest_versions.fetchall())
    with_other_units = [
        contract.flag_key for contract in contracts if any(metric.unit for metric in contract.all_metrics)
    ]

    def with_end(window: Row) -> Row:
        """Add the end of an open window, which follows from its flag file."""
        if not window["is_open"]:
            return window
        length = timedelta(microseconds=contract_of(window["contract_version"]).window_us)
        return {**window, "end": window["start"] + length}

    records = _rows(connection, _RECORDS, unit)
    windows = [*map(with_end, _rows(connection, _WINDOWS, unit))]
    by_flag = _records_by_flag(records, windows, flag_keys(connection))
    [(lake_records,)] = connection.sql("SELECT sum(next_offset - first_offset) FROM source.logs").fetchall()
    return UnitLookup(lake, unit, by_flag, windows, with_other_units, lake_records or 0)


def _records_by_flag(records: Sequence[Row], windows: Sequence[Row], known_flags: Collection[str]) -> _ByFlag:
    """Group a unit's records by flag.

    An event that names only the unit is listed under all of the unit's flags. A record with an unknown flag is listed
    under the unit's only flag, or else under None.
    """
    unit_flags = sorted({row["flag_key"] for row in (*records, *windows)}.intersection(known_flags))

    by_flag: _ByFlag = {key: [] for key in unit_flags}
    for row in records:
        record_flags: Sequence[str | None] = [None]
        if row["flag_key"] in known_flags:
            record_flags = [row["flag_key"]]
        elif row["fate"] == "by_unit" or len(unit_flags) == 1:
            record_flags = unit_flags or [None]
        for key in record_flags:
            by_flag.setdefault(key, []).append(row)
    return by_flag


def explain_unknown_unit(lake: str | Path, unit: str) -> UnknownUnit:
    """Say why the lake has no record of a unit: the lake is empty, its partition is unread, or the ID is misspelt."""
    manifests = newest_manifests(open_storage(str(lake)))
    topics = [topic for manifest in manifests for topic in manifest.topics.values()]
    no_record = f"the lake has no record of {with_visible_spaces(unit)}"
    if not any(topic.next_offset > topic.first_offset for topic in topics):
        return UnknownUnit(f"{no_record}, nor of any other unit yet; see: evidence status")
    partition = int(murmur2_partition([unit], max(topic.partitions for topic in topics))[0])
    if partition not in {manifest.partition for manifest in manifests}:
        return UnknownUnit(f"{no_record}: its partition, {partition}, has no checkpoint yet; see: evidence status")

    find_similar = partial(_rows, query=_SIMILAR_IDS, unit=unit)
    with read_with_retries(lake, find_similar, flag_views=False) as similar_ids:
        if similar_ids:
            return UnknownUnit(no_record, [row["unit_id"] for row in similar_ids])
    since = max((horizon.events_since for manifest in manifests for horizon in manifest.horizons.values()), default=0)
    if not since:  # retention has deleted nothing
        return UnknownUnit(f"{no_record}; check the ID")
    first_day = format_time(since)[:10]
    return UnknownUnit(f"{no_record}; check the ID, unless it is from before {first_day}: older records were deleted")


def _rows(connection: duckdb.DuckDBPyConnection, query: str, unit: str) -> list[Row]:
    """Return the rows of a query about `$unit`, by column name."""
    table = connection.sql(query, params={"unit": unit}).to_arrow_table()
    return table.to_pylist(maps_as_pydicts="strict")  # type: ignore[no-any-return]
