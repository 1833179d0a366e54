"""The rows of `record_problems` for records that were lost unread. Manifests have these gaps, and no file does."""

import pyarrow as pa

from export.specs import PROBLEMS
from sinks.snapshot import LakeSnapshot


def gap_rows(snapshot: LakeSnapshot) -> pa.RecordBatch:
    """Return a row for each gap. If its start is unknown, it is dated by when it was recorded."""
    rows = [
        {
            "problem": "gap",
            **gap.model_dump(include={"kind", "generation", "topic", "partition", "records"}),
            "offset": gap.first_offset,
            "event_time": gap.since,
            "last_event_time": gap.until,
            "record_time": gap.recorded_at if gap.since is None else None,
        }
        for manifest in snapshot.manifests
        for gap in manifest.gaps
    ]
    return pa.RecordBatch.from_pylist(rows, PROBLEMS.schema)
