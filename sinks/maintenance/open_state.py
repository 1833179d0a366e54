"""Reads the state that later closes need: the undecided events of a partition, and recently closed windows."""

from collections.abc import Iterable, Iterator, Mapping

import pyarrow as pa

from contracts.durations import DAY
from sinks.committing.archives import table_files
from sinks.committing.manifest import Horizon, Manifest, SegmentRef
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from sinks.formats.positions import POSITION_COLUMNS, OffsetsByLog, is_in_offsets, with_positions
from sinks.formats.segments import RESIDUE, SEGMENT, open_segment, with_unit_hashes
from sinks.formats.tables import day_of, read_table_file
from sinks.maintenance.rewriting import RemovedRows
from sinks.storage import Storage


def decided_offsets(storage: Storage, manifest: Manifest) -> OffsetsByLog:
    """Return offsets of decided events. They include every decided event that is still in a segment."""
    if not manifest.segments:
        return {}
    oldest = min(segment.min_event_time for segment in manifest.segments)
    longest_window = max((horizon.longest_window for horizon in manifest.horizons.values()), default=0)

    decided = RemovedRows()
    for file in table_files(storage, manifest):
        if file.table in {"events", "unjoined"} and day_of(file) + DAY > oldest - longest_window:
            for rows in read_table_file(storage, file, POSITION_COLUMNS):
                decided.add(rows)
    return decided.offsets()


def undecided_events(
    storage: Storage, manifest: Manifest, segments: Iterable[SegmentRef], decided: OffsetsByLog
) -> Iterator[pa.Table]:
    """Yield the rows of segments that are not `decided`, with their positions, a batch at a time."""
    for segment in segments:
        for rows in open_segment(segment, storage.source(segment)).tables(SEGMENT.names):
            events = with_positions(rows, manifest.generation, manifest.partition)
            yield events.filter(pa.array(~is_in_offsets(events, decided)))


def closed_windows(storage: Storage, manifest: Manifest, horizons: Mapping[str, Horizon]) -> Iterator[pa.Table]:
    """Rebuild residue rows from a partition's facts: the closed windows that later closes still need.

    `horizons` says how far each flag's events are decided.
    """
    needed_after = {flag: horizon.decided_through - horizon.longest_window for flag, horizon in horizons.items()}
    earliest_start = min((needed_after[flag] - horizons[flag].longest_window for flag in horizons), default=0)

    for file in table_files(storage, manifest):
        if file.table == "facts" and day_of(file) + DAY > earliest_start:
            for facts in read_table_file(storage, file, RESIDUE.names):
                flag = DictionaryColumn.encode(facts["flag_key"])
                after = flag.map_to_integers(lambda key: needed_after.get(key, 0))
                is_needed = to_microseconds(facts["window_end"]) > after
                yield with_unit_hashes(facts.filter(pa.array(is_needed))).cast(RESIDUE)
