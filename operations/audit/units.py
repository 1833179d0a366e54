"""Unit by unit: the rows that the join computes from the topics, compared with those that the lake holds."""

import math
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import groupby, pairwise
from operator import itemgetter
from sys import intern
from typing import Any, Final

import pyarrow as pa

from contracts.flags import Contract
from contracts.times import format_time
from operations.audit import former
from operations.audit.join import FlagClose, Start, closes_of, join
from operations.audit.packed_rows import PackedRows, RowList
from operations.audit.report import Report
from operations.audit.rows import ROUNDING, AuditedEvent, TableRow, fact_key, position
from operations.audit.scratch import Scratch
from sinks.committing.manifest import Close, Horizon, Manifest

_KEYS: Final[Mapping[str, Callable[[TableRow], tuple[Any, ...]]]] = {
    "facts": fact_key,
    "events": position,
    "unjoined": position,
}
"""The tables that are compared, and what no two rows of each share."""

_QUERIES: Final = {
    # Without what the lake has refused: settings of the worker may have decided that.
    "records": 'FROM records ANTI JOIN refused USING (topic, "offset")',
    "segments": 'SELECT topic, "offset", flag_key, unit_id, contract_version FROM segments',
    "removed_units": "FROM removed_units",
    "facts": "FROM facts",
    "events": "SELECT * EXCLUDE (generation) FROM events",
    "unjoined": "SELECT * EXCLUDE (generation) FROM unjoined",
}
_PSEUDONYM: Final = re.compile(r"forgotten-[0-9a-f]{32}")  # replaces a forgotten ID in the rows of other units
_LONGEST: Final = 80  # characters of a value in an example


class PastCloses:
    """The closes of a partition, oldest first, and where it has used each contract version."""

    def __init__(self, manifest: Manifest, closes: Sequence[Close], contracts: Mapping[str, Contract]) -> None:
        self.contracts = contracts
        self._manifest = manifest
        self._closes = closes
        names = [topic.name for topic in manifest.topics.values()]
        self._next_offsets = {name: [close.next_offsets.get(name, 0) for close in closes] for name in names}

    def arrival(self, topic: str, offset: int) -> int:
        """Return the number of the first close that had read the offset; that of all closes if none has."""
        return bisect_right(self._next_offsets[topic], offset)

    def kept(self, flag_key: str, table: str, rows: RowList) -> RowList:
        """Return the rows of a unit in a table without facts that were deleted because of their age."""
        horizon = self._manifest.horizons.get(flag_key)
        since = horizon.facts_since if horizon else 0
        return [row for row in rows if row["window_start"] >= since] if since and table == "facts" else rows

    def closes_of(self, flag_key: str) -> list[FlagClose]:
        """Return the closes as they concern the flag."""
        windows = []
        for version, use in self._manifest.contracts.items():
            if use.flag_key == flag_key and use.offsets:
                first = min(self.arrival(topic, first) for topic, (first, _) in use.offsets.items())
                windows.append((first, self.contracts[version].window_us))
        inherited = self._manifest.inherited
        if inherited is None:
            return closes_of(self._closes, windows)
        horizon = inherited.horizons.get(flag_key, Horizon(longest_window=0))
        start = Start(inherited.closed_through or 0, horizon.decided_through, self._manifest.strict_through)
        return closes_of(self._closes, [(0, horizon.longest_window), *windows], start)

    def arrivals(
        self, events: Iterable[AuditedEvent], named: Mapping[tuple[str, int], str]
    ) -> dict[int, list[AuditedEvent]]:
        """Return the events by the number of the first close that had read them.

        `named` are the contract versions that the lake names, by topic and offset. They are taken where several
        versions took turns, and the named one was in force at the offset.
        """
        arrivals: dict[int, list[AuditedEvent]] = {}
        for event in events:
            version = named.get((event.topic, event.offset), event.contract_version)
            if version != event.contract_version and version in self.contracts:
                use = self._manifest.contracts[version]
                first, last = use.offsets.get(event.topic, (0, -1))
                if use.flag_key == event.flag_key and first <= event.offset <= last:
                    event.contract_version = version
            arrivals.setdefault(self.arrival(event.topic, event.offset), []).append(event)
        return arrivals


def compare_units(
    rows: Scratch, partition: int, history: PastCloses, starts: Mapping[str, int], report: Report
) -> None:
    """Join the events of each unit, and compare the result with the tables and segments.

    `starts` are the offsets from which topics were read. Units with earlier records in the lake are left out, and those
    of which rows were removed.
    """
    for flag_key, units in groupby(_units(rows), key=lambda unit: unit[0]):
        closes = history.closes_of(flag_key)
        has_grown = len({close.reach for close in closes if close.reach}) > 1
        for _, found in units:
            named = {
                position(row): intern(row["contract_version"])
                for table in ("events", "unjoined", "segments")
                for row in found[table]
            }
            if found["removed_units"] or any(offset < starts.get(topic, 0) for topic, offset in named):
                report.count("facts", "units left out")
                continue
            former.allow_numbers(found)
            joined, still_open = join(
                history.arrivals(found.pop("records"), named), closes, history.contracts, partition
            )
            if has_grown:  # a close may have deleted a window that only the longer reach finds
                joined.unjoined, found["unjoined"] = map(_as_outside_window, (joined.unjoined, found["unjoined"]))
            former.allow_drift(joined.facts, joined.events, found["facts"], history.contracts)
            former.allow_order(joined.facts, joined.events, found["facts"], history.contracts)
            former.allow_shares(joined.facts, joined.events, found["facts"], history.contracts)
            for table in _KEYS:
                expected, rows_found = (
                    history.kept(flag_key, table, some) for some in (getattr(joined, table), found[table])
                )
                _compare(table, expected, rows_found, partition, report)
            report.count("open", "compared", len(still_open))
            for event in still_open:
                if (event.topic, event.offset) not in named:
                    report.wrong("open", "missing", f"{event.topic} [{partition}] offset {event.offset}")


def _as_outside_window(unjoined: RowList) -> PackedRows:
    rows = PackedRows()
    for row in unjoined:
        rows.append(row | {"reason": "outside_window"} if row["reason"] == "no_exposure" else row)
    return rows


def _units(rows: Scratch) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the flag key of each unit with its rows by table; those of `records` are events."""
    streams = [_by_unit(rows, table) for table in _QUERIES]
    for (flag_key, _), found in groupby(merge(*streams, key=itemgetter(0)), key=itemgetter(0)):
        tables: dict[str, Any] = {table: [] if table in {"records", "facts"} else PackedRows() for table in _QUERIES}
        for _, table, row in found:
            tables[table].append(row)
        yield flag_key, tables


def _by_unit(rows: Scratch, table: str) -> Iterator[tuple[tuple[str, str], str, Any]]:
    """Yield flag key and unit ID, the table, and a row of the unit in it, in the order of the former."""
    for batch in rows.ordered(f"{_QUERIES[table]} ORDER BY flag_key, unit_id"):
        columns = {name: _plain(batch.column(name)) for name in batch.schema.names}
        units = zip(columns["flag_key"], columns["unit_id"], strict=True)
        for unit, cells in zip(units, zip(*columns.values(), strict=True), strict=True):
            yield unit, table, AuditedEvent(*cells) if table == "records" else dict(zip(columns, cells, strict=True))


def _plain(column: pa.Array) -> list[Any]:
    """Return the values: times as µs, maps as dictionaries."""
    if pa.types.is_timestamp(column.type):
        return column.cast(pa.int64()).to_pylist()  # type: ignore[no-any-return]
    if pa.types.is_string(column.type):  # equal texts are one object
        coded = column.dictionary_encode(null_encoding="encode")
        return [*map(coded.dictionary.to_pylist().__getitem__, coded.indices.to_numpy().tolist())]
    if pa.types.is_map(column.type):  # several times as fast as its own `to_pylist`
        ends, keys, items = column.offsets.to_pylist(), _plain(column.keys), _plain(column.items)
        return [dict(zip(keys[begin:end], items[begin:end], strict=True)) for begin, end in pairwise(ends)]
    return column.to_pylist()  # type: ignore[no-any-return]


def _compare(table: str, expected: RowList, found: Iterable[TableRow], partition: int, report: Report) -> None:
    """Compare the rows of one unit in one table."""
    key_of = _KEYS[table]
    missing = {key_of(row): index for index, row in enumerate(expected)}
    seen = set()
    report.count(table, "compared", len(missing))
    for row in found:
        key = key_of(row)
        index = missing.pop(key, None)
        if index is None:
            report.wrong(table, "doubled" if key in seen else "extra", _place(key, partition))
        elif row != (right := expected[index]) and (differences := [*_differences(row, right)]):
            report.wrong(table, "different", f"{_place(key, partition)}: {'; '.join(differences)}")
        seen.add(key)
    for key in missing:
        report.wrong(table, "missing", _place(key, partition))


def _differences(row: TableRow, right: TableRow) -> Iterator[str]:
    for name, expected in right.items():
        found = row[name]
        if name in {"trace_id", "settings"} and found is None:  # earlier versions ignored the field
            continue
        if row.get("checksum", 0) is None and found in (None, {}):  # formats 1 and 2 have fewer columns
            continue
        if name == "metrics" and found.keys() == expected.keys():
            is_right = all(
                math.isclose(found[each], expected[each], rel_tol=ROUNDING, abs_tol=ROUNDING) for each in found
            )
        else:
            is_right = found == expected
        if not is_right and not _PSEUDONYM.search(repr(found)):
            yield f"{name} is {_short(found)}, should be {_short(expected)}"


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _LONGEST else text[: _LONGEST - 3] + "..."


def _place(key: tuple[Any, ...], partition: int) -> str:
    if len(key) == len(("topic", "offset")):
        return f"{key[0]} [{partition}] offset {key[1]}"
    flag_key, unit_id, variation, start = key
    return f"partition {partition}: {flag_key}, unit {_short(unit_id)}, {variation}, window of {format_time(start)}"
