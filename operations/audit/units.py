"""Compares the rows that the audit's join computes from the topics with the lake's rows, one unit at a time."""

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain, groupby, pairwise
from operator import itemgetter
from sys import intern
from typing import Any, Final

import pyarrow as pa

from contracts.flags import Contract
from contracts.times import format_time
from operations.audit.events import AuditedEvent
from operations.audit.join import (
    AuditedWindow,
    FlagClose,
    InheritedProgress,
    TrustedCloses,
    closes_of,
    join,
)
from operations.audit.packed_rows import PackedRows, RowList
from operations.audit.report import AuditReport
from operations.audit.rows import (
    TableRow,
    are_equal_metrics,
    fact_key,
    has_unknown_call_key,
    is_rewritten_record,
    position,
)
from operations.audit.scope import AuditScope
from operations.audit.scratch import ScratchTables
from sinks.committing.manifest import Close, Horizon, Manifest

_KEYS: Final[Mapping[str, Callable[[TableRow], tuple[Any, ...]]]] = {
    "facts": fact_key,
    "events": position,
    "unjoined": position,
}
"""The tables that are compared, each with the function that returns a row's unique key."""

_QUERIES: Final = {
    # Leaves out refused records, because a refusal may depend on worker settings that the audit does not know.
    "records": 'FROM records ANTI JOIN refused USING (topic, "offset")',
    "segments": """
        SELECT topic, "offset", flag_key, unit_id, contract_version, event_id, event_time, checksum FROM segments
    """,
    "removed_units": "FROM removed_units",
    "facts": "FROM facts",
    "events": "SELECT * EXCLUDE (generation) FROM events",
    "unjoined": "SELECT * EXCLUDE (generation, rejected_at) FROM unjoined",
}
_WINDOW_COLUMNS: Final = "flag_key, unit_id, variation, window_start, window_end, checkpoint"
# A compacted file may also have events from before the scope, whose facts were not read.
_TRUSTED_EVENTS: Final = """
    SELECT topic, "offset"
    FROM events
        JOIN topics USING (topic)
        LEFT JOIN (SELECT *, variation AS fact_variation FROM facts)
            USING (flag_key, unit_id, fact_variation, window_start)
    WHERE coalesce({is_trusted}, "offset" < since_offset)
"""
_PSEUDONYM: Final = re.compile(r"forgotten-[0-9a-f]{32}")  # replaces a forgotten ID in the rows of other units
_MAX_EXAMPLE_LENGTH: Final = 80  # characters of a value in an example


class PastCloses:
    """The closes of a partition, oldest first, and the offsets at which each contract version was in use."""

    def __init__(
        self,
        manifest: Manifest,
        closes: Sequence[Close],
        contracts: Mapping[str, Contract],
        scope: AuditScope,
    ) -> None:
        self.contracts = contracts
        self.partition = manifest.partition
        self.scope = scope
        self._manifest = manifest
        self._closes = closes
        names = [topic.name for topic in manifest.topics.values()]
        self._next_offsets = {name: [close.next_offsets.get(name, 0) for close in closes] for name in names}
        self.older_offsets = manifest.older_offsets
        """The records below these offsets were read by earlier rules."""
        older_closes = min((self.arrival(name, offset) for name, offset in self.older_offsets.items()), default=0)
        self.trusted_closes = max(scope.trusted_closes, older_closes)
        """How many of the first closes are not repeated: those before `--since`, or with only such records."""
        self.has_older_closes = older_closes > scope.trusted_closes

    @property
    def trusts_facts(self) -> bool:
        return self.scope.since is not None or self.trusted_closes > 0

    def arrival(self, topic: str, offset: int) -> int:
        """Return the index of the first close that had read the offset, or the number of closes if none has."""
        return bisect_right(self._next_offsets[topic], offset)

    def trusted_facts_sql(self) -> str:
        """Return the condition for the facts that are not computed again."""
        count = self.trusted_closes
        conditions = [f"checkpoint <= {self._closes[count - 1].seq if count else -1}"]
        if self.scope.since is not None and count < len(self._closes):
            close = self._closes[count]
            cutoff = self.scope.since - close.allowed_lateness
            conditions.append(f"checkpoint = {close.seq} AND epoch_us(window_end) <= {cutoff}")
        return " OR ".join(conditions)

    def retained_rows(self, flag_key: str, table: str, rows: RowList) -> RowList:
        """Return a unit's rows of a table, without the facts that retention has deleted."""
        horizon = self._manifest.horizons.get(flag_key)
        if table != "facts" or horizon is None or not horizon.facts_since:
            return rows
        return [row for row in rows if row["window_start"] >= horizon.facts_since]

    def closes_of(self, flag_key: str) -> list[FlagClose]:
        """Return the closes with their time limits for the flag."""
        windows = []
        for version, use in self._manifest.contracts.items():
            if use.flag_key == flag_key and use.offsets:
                first_close = min(self.arrival(topic, first_offset) for topic, (first_offset, _) in use.offsets.items())
                windows.append((first_close, self.contracts[version].window_us))
        inherited = self._manifest.inherited
        if inherited is None:
            return closes_of(self._closes, windows)
        # After a change of topics, continue from the limits that the earlier generation had reached.
        horizon = inherited.horizons.get(flag_key, Horizon(longest_window=0))
        start = InheritedProgress(inherited.closed_through or 0, horizon.decided_through, self._manifest.strict_through)
        return closes_of(self._closes, [(0, horizon.longest_window), *windows], start)

    def arrivals(
        self, events: Iterable[AuditedEvent], stored_versions: Mapping[tuple[str, int], str]
    ) -> dict[int, list[AuditedEvent]]:
        """Return the events by the index of the first close that had read them.

        `stored_versions` has the contract version of each event in the lake, by topic and offset. If several versions
        were in use around an offset, the event gets the stored version.
        """
        arrivals: dict[int, list[AuditedEvent]] = {}
        for event in events:
            version = stored_versions.get((event.topic, event.offset), event.contract_version)
            if version != event.contract_version and version in self.contracts:
                use = self._manifest.contracts[version]
                first, last = use.offsets.get(event.topic, (0, -1))
                if use.flag_key == event.flag_key and first <= event.offset <= last:
                    event.contract_version = version
            arrivals.setdefault(self.arrival(event.topic, event.offset), []).append(event)
        return arrivals


def compare_units(
    tables: ScratchTables,
    past: PastCloses,
    start_offsets: Mapping[str, int],
    begin_step: Callable[[int], Callable[[int], None]],
    report: AuditReport,
) -> None:
    """Join the events of each unit, and compare the result with the tables and segments.

    `start_offsets` are the offsets from which the topics were read. A unit is left out if the lake has earlier records
    of it, if an earlier version read records that were still open at the upgrade, or if some of its rows were removed.
    `begin_step` takes the number of records, and returns a function that counts them for the progress.
    """
    partition = past.partition
    queries = _queries_without(past.trusted_facts_sql()) if past.trusts_facts else _QUERIES
    [(record_count,)] = tables.query(f"SELECT count(*) FROM ({queries['records']})")  # noqa: S608 - our own query
    advance = begin_step(record_count)
    for flag_key, units in groupby(_read_units(tables, queries), key=itemgetter(0)):
        closes = past.closes_of(flag_key)
        have_windows_grown = len({close.longest_window for close in closes if close.longest_window}) > 1
        for _, unit_rows in units:
            advance(len(unit_rows["records"]))
            trusted = _take_trusted_rows(unit_rows, past, closes, start_offsets)
            trusted_facts = len(trusted.windows) + len(trusted.next_windows)
            if past.has_older_closes:
                report.older_facts += trusted_facts
            else:
                report.left_out["facts"] += trusted_facts

            stored_versions = _stored_versions(unit_rows)
            positions = chain(stored_versions, ((event.topic, event.offset) for event in unit_rows["records"]))
            if any(offset < past.older_offsets.get(topic, 0) for topic, offset in positions):
                report.older_facts += len(unit_rows["facts"])
                continue
            has_unread_records = any(offset < start_offsets.get(topic, 0) for topic, offset in stored_versions)
            if unit_rows["removed_units"] or has_unread_records:
                report.count("facts", "units left out")
                continue

            _drop_ignored_lists(unit_rows)
            joined, still_open = join(
                past.arrivals(unit_rows.pop("records"), stored_versions),
                closes,
                past.contracts,
                partition,
                trusted,
            )
            # Before the windows were made longer, the worker may have discarded its record of a closed window, and so
            # have given an unjoined event another reason than the audit does.
            if have_windows_grown:
                joined.unjoined = _as_outside_window(joined.unjoined)
                unit_rows["unjoined"] = _as_outside_window(unit_rows["unjoined"])

            for table in _KEYS:
                expected = past.retained_rows(flag_key, table, getattr(joined, table))
                stored = past.retained_rows(flag_key, table, unit_rows[table])
                _compare_rows(table, expected, stored, partition, report)
            report.count("open", "compared", len(still_open))
            for event in still_open:
                if (event.topic, event.offset) not in stored_versions:
                    report.add_fault("open", "missing", f"{event.topic} [{partition}] offset {event.offset}")


def _queries_without(is_trusted: str) -> dict[str, str]:
    """Return the `_QUERIES` without the trusted facts and their events, and a query for these facts' windows."""
    without_events = f'ANTI JOIN ({_TRUSTED_EVENTS.format(is_trusted=is_trusted)}) USING (topic, "offset")'
    return _QUERIES | {
        "records": f"{_QUERIES['records']} {without_events}",
        "events": f"{_QUERIES['events']} {without_events}",
        "facts": f"FROM facts WHERE NOT ({is_trusted})",
        "trusted": f"SELECT {_WINDOW_COLUMNS} FROM facts WHERE {is_trusted}",  # noqa: S608 - our own condition
    }


def _take_trusted_rows(
    unit_rows: dict[str, Any], past: PastCloses, closes: Sequence[FlagClose], start_offsets: Mapping[str, int]
) -> TrustedCloses:
    """Remove a unit's unjoined events whose fate is trusted, and return the windows of its trusted facts."""
    count = past.trusted_closes
    if not past.trusts_facts:
        return TrustedCloses(count, ())

    windows: list[AuditedWindow] = []
    next_windows: list[AuditedWindow] = []
    for fact in unit_rows["trusted"]:
        window = AuditedWindow(fact["variation"], fact["window_start"], fact["window_end"], is_closed=True)
        is_of_trusted_close = count > 0 and fact["checkpoint"] <= closes[count - 1].checkpoint
        (windows if is_of_trusted_close else next_windows).append(window)

    def is_decided(row: TableRow) -> bool:
        arrival = past.arrival(*position(row))
        if row["reason"] == "duplicate" and any(row["event_time"] < window.end for window in windows + next_windows):
            return True
        if arrival >= count:
            return False
        is_unread = row["offset"] < start_offsets.get(row["topic"], 0)
        if is_unread or row["reason"] == "late" or closes[arrival].next_full_close < count:
            return True
        return bool(row["event_time"] <= closes[count - 1].decided_through)

    decided = {position(row) for row in unit_rows["unjoined"] if is_decided(row)}
    unit_rows["unjoined"] = [row for row in unit_rows["unjoined"] if position(row) not in decided]
    unit_rows["records"] = [event for event in unit_rows["records"] if (event.topic, event.offset) not in decided]
    return TrustedCloses(count, windows, next_windows)


def _stored_versions(unit_rows: Mapping[str, Any]) -> dict[tuple[str, int], str]:
    """Return the contract version of each event that the lake has of a unit, by topic and offset."""
    return {
        position(row): intern(row["contract_version"])
        for table in ("events", "unjoined", "segments")
        for row in unit_rows[table]
    }


def _drop_ignored_lists(unit_rows: Mapping[str, Any]) -> None:
    """Remove the listed calls from each record of a unit whose list an earlier worker has rightly ignored."""
    with_list = {(event.topic, event.offset): event for event in unit_rows["records"] if event.listed_calls}
    for row in chain(unit_rows["events"], unit_rows["unjoined"]) if with_list else ():
        event = with_list.get(position(row))
        if event and row["listed_calls"] is None and has_unknown_call_key(event.value):
            event.listed_calls = None


def _as_outside_window(unjoined: RowList) -> PackedRows:
    """Return the unjoined rows with the reason `no_exposure` replaced by `outside_window`."""
    rows = PackedRows()
    for row in unjoined:
        rows.append(
            row | {"reason": "outside_window", "is_dead_letter": False} if row["reason"] == "no_exposure" else row
        )
    return rows


def _read_units(rows: ScratchTables, queries: Mapping[str, str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each unit's flag key, and its rows by table. The rows of `records` are `AuditedEvent` objects."""
    streams = [_read_sorted_by_unit(rows, table, query) for table, query in queries.items()]
    sorted_rows = merge(*streams, key=itemgetter(0))  # item 0 is the pair of flag key and unit ID
    for (flag_key, _), unit_rows in groupby(sorted_rows, key=itemgetter(0)):
        # Records and facts stay plain objects. The other rows are packed, to save memory.
        tables: dict[str, Any] = {table: [] if table in {"records", "facts"} else PackedRows() for table in queries}
        for _, table, row in unit_rows:
            tables[table].append(row)
        yield flag_key, tables


def _read_sorted_by_unit(rows: ScratchTables, table: str, query: str) -> Iterator[tuple[tuple[str, str], str, Any]]:
    """Yield `((flag key, unit ID), table, row)` for each row of a table, sorted by flag key and unit ID."""
    for batch in rows.stream_sorted(f"{query} ORDER BY flag_key, unit_id"):
        columns = {name: _to_python(batch.column(name)) for name in batch.schema.names}
        units = zip(columns["flag_key"], columns["unit_id"], strict=True)
        for unit, cells in zip(units, zip(*columns.values(), strict=True), strict=True):
            row = AuditedEvent(*cells) if table == "records" else dict(zip(columns, cells, strict=True))
            yield unit, table, row


def _to_python(column: pa.Array) -> list[Any]:
    """Convert an Arrow column to a list, with times as µs and maps as dictionaries."""
    if pa.types.is_timestamp(column.type):
        return column.cast(pa.int64()).to_pylist()  # type: ignore[no-any-return]
    if pa.types.is_string(column.type):  # equal strings share one object, to save memory
        encoded = column.dictionary_encode(null_encoding="encode")
        distinct_strings = encoded.dictionary.to_pylist()
        return [distinct_strings[index] for index in encoded.indices.to_numpy().tolist()]
    if pa.types.is_list(column.type) and pa.types.is_struct(column.type.value_type):  # a record's headers
        return [tuple((header["key"], header["value"]) for header in headers or ()) for headers in column.to_pylist()]
    if pa.types.is_map(column.type):  # several times as fast as its own `to_pylist`
        ends = column.offsets.to_pylist()
        keys = _to_python(column.keys)
        items = _to_python(column.items)
        return [dict(zip(keys[begin:end], items[begin:end], strict=True)) for begin, end in pairwise(ends)]
    return column.to_pylist()  # type: ignore[no-any-return]


def _compare_rows(
    table: str, expected: RowList, stored: Iterable[TableRow], partition: int, report: AuditReport
) -> None:
    """Compare one unit's stored rows of a table with the expected rows; report extra, different and missing rows."""
    key_of = _KEYS[table]
    unmatched_indexes = {key_of(row): index for index, row in enumerate(expected)}
    seen_keys = set()
    report.count(table, "compared", len(unmatched_indexes))
    for row in stored:
        key = key_of(row)
        index = unmatched_indexes.pop(key, None)
        if index is None:
            report.add_fault(table, "doubled" if key in seen_keys else "extra", _describe_key(key, partition))
        elif row != expected[index]:
            differences = [*_differences(row, expected[index])]  # empty if all differences are harmless
            if differences:
                report.add_fault(table, "different", f"{_describe_key(key, partition)}: {'; '.join(differences)}")
        seen_keys.add(key)
    for key in unmatched_indexes:
        report.add_fault(table, "missing", _describe_key(key, partition))


def _differences(row: TableRow, expected_row: TableRow) -> Iterator[str]:
    """Describe each column in which a stored row differs from the expected row.

    Rounding errors and the pseudonyms of forgotten IDs are ignored.
    """
    for name, expected in expected_row.items():
        actual = row[name]
        if name == "value" and is_rewritten_record(actual, expected_row):
            continue
        is_right = are_equal_metrics(actual, expected) if name == "metrics" else actual == expected
        if not is_right and not _PSEUDONYM.search(repr(actual)):
            yield f"{name} is {_abbreviate(actual)}, should be {_abbreviate(expected)}"


def _abbreviate(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _MAX_EXAMPLE_LENGTH else text[: _MAX_EXAMPLE_LENGTH - 3] + "..."


def _describe_key(key: tuple[Any, ...], partition: int) -> str:
    """Describe a row by its key: topic and offset for an event, or flag, unit, variation and start for a fact."""
    is_event = len(key) == len(("topic", "offset"))
    if is_event:
        topic, offset = key
        return f"{topic} [{partition}] offset {offset}"
    flag_key, unit_id, variation, start = key
    return (
        f"partition {partition}: {flag_key}, unit {_abbreviate(unit_id)}, {variation}, window of {format_time(start)}"
    )
