"""Deletes rows that are older than they may be kept: whole days, each once its first instant is that old.

It is one commit (see `sinks.maintenance.rewriting`), so a worker that is killed leaves all rows of a partition's day or
none. Open events go too: that a window is still open, or that a readout needs them, is no reason to keep them longer.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Final

import pyarrow as pa

from contracts.durations import DAY
from contracts.flags import ALLOWED_EARLINESS
from sinks.committing.manifest import FileRef, Manifest, SegmentRef
from sinks.formats.arrays import times
from sinks.formats.positions import POSITION, are_among, with_positions
from sinks.formats.segments import write_again
from sinks.formats.tables import TABLES, day_of, read_table_file
from sinks.maintenance.rewriting import NewFiles, Removed, Rewriter
from sinks.storage import Storage

_ROUND_ROWS: Final = 10_000_000
"""About so many rows are deleted at once, since all their offsets are in memory."""

_NAMES: Final = ["kind", "event", "guardrail"]
"""What a metric reads of an event without a flag."""


@dataclass(frozen=True, slots=True)
class Keep:
    """How long rows may stay, in µs; None for as long as the lake."""

    events: int | None = None
    """Records, whatever became of them."""
    facts: int | None = None

    def since(self, now: int) -> dict[str, int]:
        """Return the time by table from which on rows may stay, always the start of a day (UTC)."""
        spans = {table: self.facts if table == "facts" else self.events for table in TABLES}
        return {table: ((now - span) // DAY + 1) * DAY for table, span in spans.items() if span is not None}


class Retention:
    """Deletes old rows of any partition. Use one partition from one thread at a time, as a `Compactor`."""

    def __init__(
        self,
        storage: Storage,
        keep: Keep,
        *,
        clock: Callable[[], int],
        new_id: Callable[[], str],
        on_step: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`clock`, `new_id` and `on_step` are as for a `Checkpointer`, with `steps("expire")`."""
        self._storage = storage
        self._keep = keep
        self._clock = clock
        self._rewriter = Rewriter(storage, "expire", clock, new_id, on_step)

    def expire(self, base: Manifest) -> Manifest | None:
        """Delete some days that are too old, the oldest first; return the new manifest, or None if there are none.

        `base` is the newest manifest, published. Raises what `Rewriter.rewrite` raises.
        """
        since = self._keep.since(self._clock())
        return self._rewriter.rewrite(base, partial(self._without_old, base, since)) if since else None

    def _without_old(self, base: Manifest, since: Mapping[str, int], files: Sequence[FileRef]) -> NewFiles | None:
        """Return the partition without the oldest rows from before the times `since`, by table."""
        expired, until = _oldest([file for file in files if day_of(file) < since.get(file.table, 0)])
        since = {table: min(time, until) for table, time in since.items()}
        too_old = since.get("events", 0) - ALLOWED_EARLINESS  # later ones may be in a window that stays
        if not expired and not any(segment.min_event_time < too_old for segment in base.segments):
            return None
        stamp = self._rewriter.stage(base)
        old, names = {file.name for file in expired}, {*base.deleted_names}
        events, facts = Removed(), Removed()
        flags: dict[str, set[str]] = {"events": set(), "facts": set()}
        for file in expired:
            wanted = [*POSITION, "reason", "flag_key", *(_NAMES if file.table == "unit_events" else ())]
            rows = pa.concat_tables(read_table_file(self._storage, file, wanted))
            (facts if file.table == "facts" else events).add(rows, file.table)
            if file.table in flags:
                flags[file.table].update(rows["flag_key"].unique().to_pylist())
            if file.table == "unit_events":
                found = rows.group_by(_NAMES).aggregate([]).select(_NAMES).to_pydict()
                names |= {(kind, name or event) for kind, event, name in zip(*found.values(), strict=True)}
        gone = events.offsets()

        def has_old(segment: SegmentRef) -> bool:
            if segment.min_event_time < too_old or segment.has_carried:
                return True
            spans = {base.log(topic): span for topic, span in segment.offsets.items()}
            return any(
                log in gone and first <= gone[log][-1] and last >= gone[log][0] for log, (first, last) in spans.items()
            )

        def young(rows: pa.Table) -> pa.Table:
            """Return the events that stay. Decided ones go with their rows in tables: else they would be open again."""
            records = with_positions(rows, base.generation, base.partition)
            is_gone = are_among(records, gone)
            is_old = times(rows["event_time"]) < too_old
            events.add(records.filter(pa.array(is_old & ~is_gone)))
            return rows.filter(pa.array(~(is_old | is_gone)))

        return NewFiles(
            stamp,
            segments=write_again(self._storage, base.segments, stamp, has_old, young),
            residue=write_again(
                self._storage,
                base.residue,
                stamp,
                # In a later generation, the fact of a closed window may be in the files of another partition.
                lambda _: bool(facts.rows) or (base.generation > 1 and "facts" in since),
                lambda windows: windows.filter(pa.array(times(windows["window_start"]) >= since["facts"])),
            ),
            files=[file for file in files if file.name not in old],
            removed={"EVIDENCE_KEEP_EVENTS": events, "EVIDENCE_KEEP_FACTS": facts},
            fields={
                "deleted_names": tuple(sorted(names)),
                "expired_before": max(base.expired_before, since.get("events", 0)),
                "horizons": {
                    flag: horizon.model_copy(
                        update={f"{table}_since": since[table] for table, some in flags.items() if flag in some}
                    )
                    for flag, horizon in base.horizons.items()
                },
            },
        )


def _oldest(files: Sequence[FileRef]) -> tuple[list[FileRef], int]:
    """Return the files of the oldest days, about as many as are deleted at once, and when the next day begins."""
    found, rows = list[FileRef](), 0
    for begins, of_day in groupby(sorted(files, key=day_of), key=day_of):
        some = [*of_day]
        rows += sum(file.rows for file in some)
        if found and rows > _ROUND_ROWS:
            return found, begins
        found += some
    return found, 2**62
