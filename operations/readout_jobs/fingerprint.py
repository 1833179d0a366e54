"""Tells whether a readout would come out the same, from manifests and listings, without reading any event."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from contracts.durations import DAY, Instant
from contracts.errors import LakeError, UnreadableTable
from contracts.flags import Contract
from contracts.times import to_datetime
from operations.readout_jobs.freshness import ReadoutInputs
from operations.readout_jobs.inputs import ReadoutInputsReader
from readout.observe.metadata import FlagMetadata
from sinks.formats.flag_tags import may_have_flag
from sinks.formats.tables import day_of
from sinks.responder_presence import read_presences, running_responders
from sinks.snapshot import LakeSnapshot, list_snapshot, longest_window_of
from sinks.storage import open_storage
from sinks.waivers import count_waivers
from unit_metrics.lake.warehouse_rows import find_table_files


def read_fingerprint(lake: str, flag_key: str, now: Instant) -> object:
    """Return the `fingerprint` of a flag's `ReadoutInputs`. Raises UnknownFlag or StorageUnavailable."""
    try:
        storage = open_storage(lake)
        snapshot = list_snapshot(storage, flag_key)
        inputs = ReadoutInputsReader(lake).read([snapshot.contracts[-1]], now)[flag_key]
        return fingerprint_of(lake, snapshot, inputs, FlagMetadata.read(storage, flag_key))
    except LakeError, FileNotFoundError:  # the readout retries, or reports the error
        return object()  # equals no other fingerprint


def fingerprint_of(
    lake: str, snapshot: LakeSnapshot, inputs: ReadoutInputs, metadata: FlagMetadata
) -> dict[str, object]:
    """Return all that a readout depends on, given the snapshot of its flag."""
    storage = open_storage(lake)
    flag_key = snapshot.contracts[-1].flag_key
    responders = running_responders(read_presences(storage), to_datetime(inputs.at))
    return records_fingerprint(lake, snapshot) | {
        "state": inputs.state,
        "stored": inputs.stored,
        "metadata": metadata,
        "responders": {(responder.mode_for(flag_key), responder.sets_splits) for responder in responders},
    }


def records_fingerprint(lake: str, snapshot: LakeSnapshot) -> dict[str, object]:
    """Return the flag files, records and waivers of a flag's snapshot, which may have only some days.

    It leaves out rejected records that do not name the flag, or other teams' junk would keep each finished test due.
    """
    flag_key = snapshot.contracts[-1].flag_key
    files = [file for file in snapshot.files if file.table != "refused" or may_have_flag(file.flag_tags, flag_key)]
    return {
        "versions": [version.version for version in snapshot.contracts],
        "files": {file.name for file in files},
        "segments": {segment.name for _, segment in snapshot.segments},
        "unaccounted": snapshot.unaccounted,
        "waivers": count_waivers(open_storage(lake)),
        "watermarks": _relevant_watermarks(replace(snapshot, files=files), flag_key),
        "tables": [*_table_versions(lake, snapshot.contracts)],
    }


def _relevant_watermarks(snapshot: LakeSnapshot, flag_key: str) -> list[int]:
    """Return each partition's watermark, but no later time than the end of the flag's last metric window.

    The traffic of other flags also moves the watermarks. That completes this flag's windows, until none is left.
    """
    window = max(map(longest_window_of, snapshot.contracts))
    # A table file is named after the day on which the windows of its events began.
    # So its events are from before the end of that day, plus a window. The last of them may open another window.
    closed = [day_of(file) + DAY + window for file in snapshot.files if file.table != "unit_events"]
    still_open = [segment.flags[flag_key] for _, segment in snapshot.segments]
    if not closed and not still_open:  # the flag has no events
        return []
    last_window_end = max(closed + still_open) + window
    return [min(manifest.watermark or 0, last_window_end) for manifest in snapshot.manifests]


def _table_versions(lake: str, contracts: Iterable[Contract]) -> Iterator[object]:
    """Yield the name, size and time of each file of the metrics' warehouse tables, or why a table cannot be listed."""
    metrics = [metric for contract in contracts for metric in contract.plain_metrics]
    for table in dict.fromkeys(metric.table for metric in metrics if metric.table):
        try:
            yield [(file.name, file.version()) for file in find_table_files(table, lake)]
        except UnreadableTable as error:
            yield str(error)
