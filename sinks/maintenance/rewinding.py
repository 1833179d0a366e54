"""Takes back a partition's watermark and retention cutoffs if a wrong clock has moved them into the future.

Until that time came, all new events would be late or discarded. Facts stay as they are, and deleted rows stay deleted.
"""

from collections.abc import Sequence
from functools import partial

import pyarrow as pa

from contracts.durations import DAY, Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from sinks.committing.manifest import Close, FileRef, Horizon, Manifest
from sinks.formats.positions import is_in_offsets, with_positions
from sinks.formats.segments import rewrite_state_files, write_residue
from sinks.maintenance.future_times import is_future
from sinks.maintenance.open_state import closed_windows, decided_offsets
from sinks.maintenance.rewriting import NewFiles, PartitionRewriter
from sinks.storage import Storage


def rewind(
    storage: Storage, rewriter: PartitionRewriter, base: Manifest, now: Instant, allowed_lateness: Duration
) -> Manifest | None:
    """Commit a manifest whose future times are yesterday's. Raises like `PartitionRewriter.rewrite`.

    The caller must have confirmed `now`: to a slow clock, right times seem to be in the future too.
    """
    return rewriter.rewrite(base, partial(_stage_rewind, storage, rewriter, base, now, allowed_lateness))


def _stage_rewind(
    storage: Storage,
    rewriter: PartitionRewriter,
    base: Manifest,
    now: Instant,
    allowed_lateness: Duration,
    _files: Sequence[FileRef],
) -> NewFiles:
    yesterday = now - DAY

    def rewind_cutoff(cutoff: Instant) -> Instant:
        return yesterday // DAY * DAY if is_future(cutoff, now) else cutoff

    horizons = {
        flag: horizon.model_copy(
            update={name: rewind_cutoff(getattr(horizon, name)) for name in ("events_since", "facts_since")}
        )
        for flag, horizon in base.horizons.items()
    }
    fields: dict[str, object] = {"horizons": horizons, "expired_before": rewind_cutoff(base.expired_before)}
    origin = rewriter.stage(base)
    if is_future(base.watermark, now):
        fields["watermark"] = min(yesterday, base.closed_through or yesterday)
    if (base.closed_through or 0) <= now:
        return NewFiles(origin, base.segments, base.residue, fields=fields)

    # The audit learns of the rewind from a close that decides nothing, and whose watermark is lower than the last.
    close = Close(
        seq=origin.seq,
        closed_through=yesterday,
        allowed_lateness=allowed_lateness,
        allowed_earliness=ALLOWED_EARLINESS,
        next_offsets={topic.name: topic.closed_offset for topic in base.topics.values()},
    )
    horizons = {flag: _undecide(horizon, close) for flag, horizon in horizons.items()}
    fields |= {"horizons": horizons, "watermark": yesterday, "closed_through": yesterday}
    fields["closes"] = (*base.closes, close)

    # Later closes can no longer recognise decided events by their time, and need the recently closed windows again.
    decided = decided_offsets(storage, base)

    def drop_decided(rows: pa.Table) -> pa.Table:
        return rows.filter(pa.array(~is_in_offsets(with_positions(rows, base.generation, base.partition), decided)))

    segments = rewrite_state_files(storage, base.segments, origin, lambda _: True, drop_decided)
    residue = write_residue(storage, closed_windows(storage, base, horizons), origin)
    return NewFiles(origin, segments, (residue,) if residue else (), fields=fields)


def _undecide(horizon: Horizon, close: Close) -> Horizon:
    """Return a flag's horizon as if no close had gone further than this one."""
    decided_through = close.closed_through - close.allowed_lateness - horizon.longest_window - close.allowed_earliness
    return horizon.model_copy(update={"decided_through": decided_through})
