"""Deletes expired rows, in whole days. A day expires as soon as its first instant is older than the retention period.

A deletion is one commit (see `sinks.maintenance.rewriting`), so a worker that is killed leaves all rows of a
partition's day or none. Open events expire too, even if their window is still open or a readout needs them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Final

import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from sinks.committing.manifest import FileRef, Horizon, Manifest, ResidueRef, SegmentRef
from sinks.confirmed_time import read_confirmed_time
from sinks.formats.anonymous_units import find_anonymous
from sinks.formats.arrays import to_microseconds
from sinks.formats.parquet import FileOrigin
from sinks.formats.positions import POSITION_COLUMNS, OffsetsByLog, is_in_offsets, with_positions
from sinks.formats.segments import rewrite_state_files
from sinks.formats.tables import day_of, read_table_file
from sinks.maintenance.rewriting import NewFiles, PartitionRewriter, RemovedRows
from sinks.retention_record import RetentionPolicy
from sinks.storage import Storage

_MAX_ROUND_ROWS: Final = 10_000_000
"""One commit deletes about this many rows at most, since all their offsets are held in memory."""

_NAME_COLUMNS: Final = ["kind", "event", "guardrail"]
"""The columns of `unit_events` by which a metric selects its events."""

_END_OF_TIME: Final = 2**62


@dataclass(slots=True)
class _ExpiredRows:
    """A summary of the deleted rows, for the next manifest."""

    events: RemovedRows = field(default_factory=RemovedRows)
    facts: RemovedRows = field(default_factory=RemovedRows)
    flags_by_table: dict[str, set[str]] = field(default_factory=lambda: {"events": set(), "facts": set()})
    event_names: set[tuple[str, str]] = field(default_factory=set)
    """Kind and name of the deleted events without a flag."""

    def add_file(self, storage: Storage, file: FileRef) -> None:
        columns = [*POSITION_COLUMNS, "reason", "flag_key"]
        if file.table == "unit_events":
            columns += [*_NAME_COLUMNS, "unit_id"]
        rows = pa.concat_tables(read_table_file(storage, file, columns))

        removed = self.facts if file.table == "facts" else self.events
        removed.add(rows, file.table)

        if file.table in self.flags_by_table:
            self.flags_by_table[file.table].update(rows["flag_key"].unique().to_pylist())
        if file.table == "unit_events":
            for row in rows.filter(~find_anonymous(rows["unit_id"])).group_by(_NAME_COLUMNS).aggregate([]).to_pylist():
                self.event_names.add((row["kind"], row["guardrail"] or row["event"]))


class RetentionEnforcer:
    """Deletes the expired rows of any partition. Use a partition from one thread at a time."""

    def __init__(
        self,
        storage: Storage,
        policy: RetentionPolicy,
        *,
        clock: Callable[[], Instant],
        new_id: Callable[[], str],
        on_step: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`clock`, `new_id` and `on_step` are as for a `PartitionRewriter` named "expire"."""
        self._storage = storage
        self._policy = policy
        self._clock = clock
        self._rewriter = PartitionRewriter(storage, "expire", clock, new_id, on_step)

    def expire(self, base: Manifest, min_period: Duration = 0) -> Manifest | None:
        """Delete the oldest expired days. Return the new manifest, or None if nothing has expired.

        `base` is the newest manifest, and must be published. `min_period` extends shorter periods of the policy.
        Rows age only up to the lake's confirmed time. Raises like `PartitionRewriter.rewrite`.
        """
        if not self._policy.deletes_rows:
            return None
        confirmed = read_confirmed_time(self._storage)
        now = self._clock() if confirmed is None else min(self._clock(), confirmed.time)
        cutoffs = self._policy.cutoffs(now, min_period)
        return self._rewriter.rewrite(base, partial(self._stage_deletion, base, cutoffs))

    def _stage_deletion(self, base: Manifest, cutoffs: Mapping[str, int], files: Sequence[FileRef]) -> NewFiles | None:
        """Return the partition's files without the oldest expired days; None if nothing has expired.

        For example, at noon on 20 June, with events kept for 7 days and facts for 10, the cutoffs are 14 June for
        events and 11 June for facts:

        1. Files of events up to 13 June are dropped, and files of facts up to 10 June.
        2. Segments are rewritten without the events of those files, and without expired open events.
        3. Residue is rewritten without the windows that began before 11 June.
        4. The manifest records the cutoffs, so that readouts know which data is missing.

        If only the days up to 8 June fit into one commit, both cutoffs become 9 June, and the next call continues.
        """
        all_expired_files = [file for file in files if day_of(file) < cutoffs.get(file.table, 0)]
        expired_files, round_end = _limit_to_one_round(all_expired_files)
        cutoffs = {table: min(cutoff, round_end) for table, cutoff in cutoffs.items()}

        # An event may come slightly before its window, so an event just before the cutoff may belong to a kept window.
        events_cutoff = cutoffs.get("events", 0)
        open_events_cutoff = events_cutoff - ALLOWED_EARLINESS
        if not expired_files and all(segment.min_event_time >= open_events_cutoff for segment in base.segments):
            return None

        origin = self._rewriter.stage(base)
        expired = _ExpiredRows()
        for file in expired_files:
            expired.add_file(self._storage, file)

        segments = self._trim_segments(base, origin, open_events_cutoff, expired.events)

        # In a later generation, the fact of a closed window may be in the files of another partition.
        residue = base.residue
        if expired.facts.rows or (base.generation > 1 and "facts" in cutoffs):
            residue = self._trim_residue(base, origin, cutoffs["facts"])

        expired_names = {file.name for file in expired_files}
        return NewFiles(
            origin,
            segments,
            residue,
            files=[file for file in files if file.name not in expired_names],
            removed={"EVIDENCE_KEEP_EVENTS": expired.events, "EVIDENCE_KEEP_FACTS": expired.facts},
            fields={
                "deleted_names": tuple(sorted({*base.deleted_names, *expired.event_names})),
                "expired_before": max(base.expired_before, events_cutoff),
                "horizons": _advance_horizons(base, cutoffs, expired),
            },
        )

    def _trim_segments(
        self, base: Manifest, origin: FileOrigin, cutoff: Instant, removed: RemovedRows
    ) -> tuple[SegmentRef, ...]:
        """Drop the events that `removed` lists. Also drop open events before the cutoff, and add them to `removed`.

        A segment may still contain decided events. If only their table rows were deleted, they would be open again.
        """
        decided_offsets = removed.offsets()

        def may_have_expired_events(segment: SegmentRef) -> bool:
            return segment.min_event_time < cutoff or _may_contain(base, segment, decided_offsets)

        def drop_expired_events(rows: pa.Table) -> pa.Table:
            records = with_positions(rows, base.generation, base.partition)
            is_removed = is_in_offsets(records, decided_offsets)
            is_expired = to_microseconds(rows["event_time"]) < cutoff
            removed.add(records.filter(pa.array(is_expired & ~is_removed)))
            return rows.filter(pa.array(~(is_expired | is_removed)))

        return rewrite_state_files(self._storage, base.segments, origin, may_have_expired_events, drop_expired_events)

    def _trim_residue(self, base: Manifest, origin: FileOrigin, cutoff: Instant) -> tuple[ResidueRef, ...]:
        def drop_expired_windows(windows: pa.Table) -> pa.Table:
            return windows.filter(pa.array(to_microseconds(windows["window_start"]) >= cutoff))

        return rewrite_state_files(self._storage, base.residue, origin, lambda _: True, drop_expired_windows)


def _limit_to_one_round(files: Sequence[FileRef]) -> tuple[list[FileRef], int]:
    """Return the files of as many of the oldest days as one commit can delete.

    Also return the start of the first day that does not fit, or `_END_OF_TIME` if all days fit.
    """
    chosen: list[FileRef] = []
    rows = 0
    for day_start, group in groupby(sorted(files, key=day_of), key=day_of):
        day_files = [*group]
        rows += sum(file.rows for file in day_files)
        if chosen and rows > _MAX_ROUND_ROWS:
            return chosen, day_start
        chosen += day_files
    return chosen, _END_OF_TIME


def _may_contain(base: Manifest, segment: SegmentRef, offsets: OffsetsByLog) -> bool:
    """Return whether a segment may contain any of the sorted offsets."""
    if segment.has_carried:  # the manifest lists no offsets for events of earlier generations
        return True

    for topic, (first, last) in segment.offsets.items():
        log_offsets = offsets.get(base.log(topic))
        if log_offsets is not None and first <= log_offsets[-1] and last >= log_offsets[0]:
            return True
    return False


def _advance_horizons(base: Manifest, cutoffs: Mapping[str, int], expired: _ExpiredRows) -> dict[str, Horizon]:
    """Return each flag's `Horizon`, updated with the time before which its events or facts are now deleted."""
    horizons = dict(base.horizons)
    for table, flags in expired.flags_by_table.items():
        for flag in flags & horizons.keys():
            horizons[flag] = horizons[flag].model_copy(update={f"{table}_since": cutoffs[table]})
    return horizons
