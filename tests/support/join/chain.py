"""Runs closes of one partition and keeps its state between them, without files or Kafka.

A chain has the same state as the lake: segments, residue, horizons, the offsets of the last close. It buffers events,
turns the buffer into a segment at a checkpoint, and passes everything to `close` at a close. A crash loses the buffer.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.wire.columns import EVENT, plain_schema
from pipeline.join.close import DEAD_LETTERS, DEFAULT_CLOSE_MEMORY, close
from pipeline.join.open_events import CloseInput, RowIds, row_id_spans, rows_at
from sinks.committing.manifest import Horizon
from sinks.formats.segments import RESIDUE, SEGMENT, SegmentReader, in_memory_segment, open_segment, with_unit_hashes
from sinks.formats.tables import EVENTS, FACTS, UNJOINED
from sinks.storage import StoredFile
from tests.support.join.events import Event, coded_table, plain_table
from tests.support.join.oracle import Rows, TableRow

_MAPS: Final = frozenset({"metrics", "attributes", "values"})


@dataclass(frozen=True, slots=True)
class Closed:
    """The results of a close, as complete tables."""

    facts: pa.Table
    events: pa.Table
    unjoined: pa.Table
    dead_letters: pa.Table
    waiting: RowIds
    forgotten: RowIds
    horizons: Mapping[str, Horizon]
    past_events: Mapping[str, int]
    past_windows: Mapping[str, int]

    @property
    def residue(self) -> pa.Table:
        """The windows closed here."""
        return self.facts.select(RESIDUE.names[:-1])


def close_whole(given: CloseInput, memory: int = DEFAULT_CLOSE_MEMORY) -> Closed:
    """Close and concatenate the parts of the result."""
    schemas = {"facts": FACTS, "events": EVENTS, "unjoined": UNJOINED}
    tables = {name: [schema.empty_table()] for name, schema in schemas.items()}

    def write(name: str, rows: pa.Table) -> None:
        assert plain_schema(rows.schema).equals(schemas[name])
        tables[name].append(rows.cast(schemas[name]))

    done = close(given, write, memory)
    letters = [DEAD_LETTERS.empty_table(), *(rows.cast(DEAD_LETTERS) for rows in done.dead_letters)]
    facts, events, unjoined = map(pa.concat_tables, tables.values())
    facts = facts.sort_by([("flag_key", "ascending"), ("window_start", "ascending")])
    return Closed(
        facts=facts,
        events=events,
        unjoined=unjoined,
        dead_letters=pa.concat_tables(letters),
        waiting=given.first_new + np.flatnonzero(~done.is_decided[given.first_new :]),
        forgotten=np.flatnonzero(done.must_drop),
        horizons=done.horizons,
        past_events=done.past_events,
        past_windows=done.past_windows,
    )


@dataclass(slots=True)
class Kept:
    """The state that survives a crash."""

    closed_through: int | None = None
    strict_through: int = 0
    horizons: dict[str, Horizon] = field(default_factory=dict)
    versions: set[str] = field(default_factory=set)
    segments: list[pa.Table] = field(default_factory=list)  # undecided at the last close
    fresh: list[pa.Table] = field(default_factory=list)  # checkpointed since
    residue: list[pa.Table] = field(default_factory=list)


class Chain:
    """One partition's chain of checkpoints.

    `contracts` by version; `used` are the versions in use before the first event. With a directory, segments and
    residue are files; without, tables in memory. A close may take `memory` bytes.
    """

    def __init__(
        self,
        contracts: Mapping[str, Contract],
        allowed_lateness: int,
        partition: int,
        used: Iterable[str] = (),
        directory: Path | None = None,
        *,
        memory: int = DEFAULT_CLOSE_MEMORY,
    ) -> None:
        """Start with an empty chain."""
        self._memory = memory
        self._contracts = contracts
        self._allowed_lateness = allowed_lateness
        self._partition = partition
        self._directory = directory
        self._files = 0
        self._kept = Kept()
        self._buffer: list[Event] = []
        for version in used:
            self.use(version)

    def use(self, version: str) -> None:
        """Take note that events may be read under this version."""
        contract = self._contracts[version]
        self._kept.versions.add(version)
        before = self._kept.horizons.get(contract.flag_key, Horizon(longest_window=0))
        longest = max(before.longest_window, contract.window_us)
        self._kept.horizons[contract.flag_key] = Horizon(longest_window=longest, decided_through=before.decided_through)

    def arrive(self, events: Iterable[Event]) -> None:
        """Add events to the buffer; their offsets ascend within each topic."""
        for event in events:
            self.use(event.contract_version)
            self._buffer.append(event)

    def checkpoint(self) -> None:
        """Make the buffer durable as a segment of its own, without a close."""
        if self._buffer:
            self._kept.fresh.append(plain_table(self._buffer))
        self._buffer = []

    def crash(self) -> list[Event]:
        """Lose the buffer and return it: the events that will be read again."""
        lost, self._buffer = self._buffer, []
        return lost

    def given(self, watermark: int, *, everything: bool = False, earliness: int = ALLOWED_EARLINESS) -> CloseInput:
        """Return the input of a close at this watermark; changes nothing."""
        kept = self._kept
        buffer = [source(coded_table(self._buffer))] if self._buffer else []
        return CloseInput(
            partition=self._partition,
            checkpoint=1,
            closed_through=kept.closed_through,
            watermark=watermark,
            allowed_lateness=self._allowed_lateness,
            horizons=dict(kept.horizons),
            contracts={version: self._contracts[version] for version in kept.versions},
            old=[*map(self._source, kept.segments)],
            new=[*map(self._source, kept.fresh), *buffer],
            residue=[*map(self._source, kept.residue)],
            everything=everything,
            allowed_earliness=earliness,
            strict_through=kept.strict_through,
        )

    def close(self, watermark: int, **how: Any) -> Rows:
        """Close as `given` takes it, commit, and return what it publishes."""
        given = self.given(watermark, **how)
        closed = close_whole(given, self._memory)
        self.commit(given, closed)
        return published(closed)

    def attempt(self, watermark: int, **how: Any) -> Closed:
        """Close as `close` does, but without a commit: nothing changes."""
        return close_whole(self.given(watermark, **how), self._memory)

    def commit(self, given: CloseInput, closed: Closed) -> None:
        """Update the state after a close.

        New segments are kept whole, with their decided events, whenever a later close can recognise these. A real
        checkpoint keeps fewer of them. A segment is kept until its newest event is decided, residue until no event can
        need it.
        """
        self.checkpoint()
        kept = self._kept
        rest = [
            plain(rows_at(given.sources, _within(closed.waiting, span), EVENT.names))
            if len(_within(closed.forgotten, span))
            else table
            for table, span in zip(kept.fresh, row_id_spans(given.sources)[len(given.old) :], strict=False)
        ]
        kept.closed_through = given.watermark
        kept.strict_through = kept.strict_through if given.allowed_earliness else given.watermark
        kept.horizons |= closed.horizons
        kept.segments = [
            each for each in [*kept.segments, *rest] if not _is_past(each, "event_time", closed.past_events)
        ]
        kept.fresh = []
        kept.residue += [closed.residue] if closed.residue.num_rows else []
        kept.residue = [each for each in kept.residue if not _is_past(each, "window_end", closed.past_windows)]

    def merge(self) -> None:
        """Merge the old segments into one, without the events that are decided according to the horizon."""
        if len(self._kept.segments) > 1:
            merged = (
                pa.concat_tables([each.cast(plain_schema(EVENT)) for each in self._kept.segments])
                .sort_by("event_time")
                .to_pylist()
            )
            open_rows = [row for row in merged if not self._behind(row["flag_key"], micros(row["event_time"]))]
            self._kept.segments = [pa.Table.from_pylist(open_rows, schema=plain_schema(EVENT))]

    @property
    def horizons(self) -> Mapping[str, Horizon]:
        """The horizon of each flag after the last close."""
        return self._kept.horizons

    @property
    def open_tables(self) -> list[pa.Table]:
        """The tables with the open events; they may include decided events."""
        return [*self._kept.segments, *self._kept.fresh, *([plain_table(self._buffer)] if self._buffer else [])]

    def _behind(self, flag_key: str, event_time: int) -> bool:
        return event_time <= self._kept.horizons[flag_key].decided_through

    def _source(self, table: pa.Table) -> SegmentReader:
        self._files += 1
        return source(table, self._directory and self._directory / f"{self._files}.arrow")


def _within(row_ids: RowIds, span: slice) -> RowIds:
    return row_ids[(span.start <= row_ids) & (row_ids < span.stop)]


def _is_past(rows: pa.Table, column: str, past: Mapping[str, int]) -> bool:
    return all(time <= past[flag] for flag, time in latest(rows, column))


def source(rows: pa.Table, file: Path | None = None) -> SegmentReader:
    """Return events or closed windows as a close reads them: in memory, or from this new file."""
    schema = RESIDUE if "window_start" in rows.column_names else SEGMENT
    rows = with_unit_hashes(rows).cast(schema).unify_dictionaries()
    if file is None:
        return in_memory_segment(rows)
    with pa.ipc.new_file(str(file), schema) as new:
        new.write_table(rows)
    return open_segment(StoredFile(name=file.name, rows=len(rows), size=0, crc32=0), str(file))


def plain(events: pa.Table) -> pa.Table:
    """Return the events without dictionary codes and hashes."""
    return events.select(EVENT.names).cast(plain_schema(EVENT))


def waiting(given: CloseInput, closed: Closed) -> pa.Table:
    """Return the new events that the close left undecided, without dictionary codes."""
    return plain(rows_at(given.sources, closed.waiting, EVENT.names))


def latest(table: pa.Table, column: str) -> Iterator[tuple[str, int]]:
    """Yield each flag with the latest time of the column in µs."""
    times = table.select(["flag_key"]).append_column("at", pc.cast(table[column], pa.int64()))
    for row in times.group_by("flag_key").aggregate([("at", "max")]).to_pylist():
        yield row["flag_key"], row["at_max"]


def micros(instant: Any) -> int:
    """Return a time of a row as µs since the epoch."""
    return pa.scalar(instant, pa.timestamp("us", tz="UTC")).cast(pa.int64()).as_py()  # type: ignore[no-any-return]


def published(closed: Closed) -> Rows:
    """Return the published tables of a close as rows; facts without the columns that depend on when closes ran."""
    facts = closed.facts.drop_columns(["partition", "checkpoint"])
    records = (closed.events, closed.unjoined.drop_columns("rejected_at"), closed.dead_letters)
    assert all({*table["generation"].to_pylist()} <= {1} for table in records)
    return Rows(rows_of(facts), *(rows_of(table.drop_columns("generation")) for table in records))


def rows_of(table: pa.Table) -> list[TableRow]:
    """Return the table as dicts: times in µs, maps as dicts."""
    for index, column in enumerate(table.schema):
        if pa.types.is_timestamp(column.type):
            table = table.set_column(index, column.name, pc.cast(table[column.name], pa.int64()))
    rows: list[TableRow] = table.to_pylist()
    for row in rows:
        row |= {name: dict(row[name] or ()) for name in _MAPS & row.keys()}
    return rows
