"""Which offsets of a segment are decided."""

from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from sinks.committing.manifest import PartitionLog
from unit_metrics.lake.decided_offsets import DecidedOffsets

LOGS = [PartitionLog(1, "exposures", 0), PartitionLog(1, "outcomes", 0), PartitionLog(2, "outcomes", 0)]


def snapshot_from(first_offset, *, has_carried=False):
    segment = SimpleNamespace(has_carried=has_carried, offsets={"exposures": (first_offset, 2**50)})
    return SimpleNamespace(segments=[(None, segment)])


def positions(offsets_by_log, rng):
    rows = [log._asdict() | {"offset": int(offset)} for log, offsets in offsets_by_log.items() for offset in offsets]
    return pa.Table.from_pylist(rows).take(rng.permutation(len(rows))).to_batches(max_chunksize=50)


@pytest.mark.parametrize("spacing", [1, 7, 2**33], ids=["dense", "several per block", "sparse"])
@pytest.mark.parametrize(("has_carried", "first_known"), [(False, 100), (True, 0)])
def test_exactly_the_decided_offsets_of_a_log_are_found(spacing, has_carried, first_known):
    rng = np.random.default_rng(spacing)
    offsets = np.arange(400) * spacing
    decided = {log: rng.choice(offsets[:-70], 200) for log in LOGS[:2]}
    found = DecidedOffsets(positions(decided, rng), snapshot_from(100 * spacing, has_carried=has_carried))

    in_segment = rng.permutation(offsets[first_known:])
    for log in LOGS:
        assert found.contains(log, in_segment).tolist() == np.isin(in_segment, decided.get(log, [])).tolist()
