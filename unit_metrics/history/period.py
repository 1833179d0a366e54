"""Selects the time before a release, and the files of all flags from such a time."""

from collections.abc import Callable
from dataclasses import replace

from contracts.durations import Instant
from contracts.flags import ALLOWED_EARLINESS
from sinks.snapshot import LakeSnapshot, group_partitions, snapshot_of_all_flags
from sinks.storage import open_storage
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.pieces import identify_files
from unit_metrics.tasks.reader import ROWS_PER_PART, LakePart, SnapshotReader


def end_of_history(experiment: FlagExperiment) -> Instant | None:
    """Return when the release's first stage began; without states, its first call. None if there is neither.

    Each unit's own entry would be too late, since a canary may have changed what the unit did before that.
    """
    if experiment.contract.states:
        first = next(iter(experiment.spans_of_states(["internal", "canary", "ab"])), None)
    else:
        first = experiment.traffic.extent(experiment.is_since_start)
    return first.since - ALLOWED_EARLINESS if first else None


def list_all_flags(reader: SnapshotReader, span: TimeSpan, *further_tables: str) -> LakeSnapshot:
    """Return the files that may have events of a span with any flag, and those of further tables."""
    tables = ("events", "unjoined", *further_tables)
    return snapshot_of_all_flags(open_storage(reader.flag.location), reader.flag.snapshot, span, tables)


def read_once[Result](
    reader: SnapshotReader, snapshot: LakeSnapshot, inputs: object, read: Callable[[SnapshotReader], Result]
) -> Result:
    """Call a function with a reader of a snapshot from `list_all_flags`. `inputs` are all else that it depends on.

    A repeated readout reuses the result until the snapshot has other files, as after a late record.
    """
    store = reader.flag.store
    if store is None:
        return read(_reader_of(reader, snapshot))
    files = identify_files([*snapshot.files, *(segment for _, segment in snapshot.segments)])
    return store.remember((inputs, snapshot.selection, files), lambda: read(_reader_of(reader, snapshot)))


def _reader_of(reader: SnapshotReader, snapshot: LakeSnapshot) -> SnapshotReader:
    whole = LakePart(reader.flag.location, snapshot).select(snapshot.selection)
    has_same_partitions = snapshot.generation == 1
    parts = group_partitions(whole.snapshot, ROWS_PER_PART) if has_same_partitions else [whole.snapshot]
    return replace(reader, whole=whole, parts=[replace(whole, snapshot=part) for part in parts])
