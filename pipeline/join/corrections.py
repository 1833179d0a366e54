"""Finds the outcomes that count in facts with corrections, by the rule of `unit_metrics.kernel.corrections`.

Corrections change a fact's metrics, but no fate: the join may have kept the original, and called its correction a
duplicate. Only the outcomes of one window correct each other, so a fact does not depend on when windows close.
"""

from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from contracts.wire.markers import VERSION_MARKER
from pipeline.join.fates import DUPLICATE, JOINED, EventFates, JoinEvents
from pipeline.join.open_events import CloseInput, pieces_at
from sinks.formats.arrays import Booleans, Integers, map_lookup, to_mask
from unit_metrics.kernel.arrays import NEVER, hash_rows, hash_texts
from unit_metrics.kernel.corrections import Versions, has_own_time, hash_subjects, read_marker
from unit_metrics.kernel.duplicates import rank_versions


class CountedOutcomes(NamedTuple):
    """The outcomes that count in some windows."""

    event: Integers
    """Ascending indexes of `JoinEvents`."""
    time: Integers
    """A correction has its original's time."""
    rank: Integers
    """The position by that time, and then by checksum."""


def has_version(events: pa.Table) -> Booleans:
    return to_mask(map_lookup(events["values"], VERSION_MARKER).is_valid())


def find_counted_outcomes(
    inputs: CloseInput, events: JoinEvents, fates: EventFates, windows: Integers, piece_bytes: int
) -> CountedOutcomes:
    """Apply the corrections in some closing windows, and return one copy of each outcome. There must be an outcome."""
    is_in_window = np.isin(fates.fate, [JOINED, DUPLICATE]) & np.isin(fates.window, windows)
    outcomes = np.flatnonzero(is_in_window & events.kind.where("outcome".__eq__))
    window = fates.window[outcomes]

    subject, version = np.empty((2, len(outcomes)), np.int64)
    for piece, rows in pieces_at(
        inputs.sources, events.row_ids[outcomes], ["event", "event_id", "values"], piece_bytes
    ):
        subject[piece], version[piece] = _read_versions(rows, window[piece])

    copies = events.copies_in(fates.window, outcomes)
    corrected = Versions(subject, version, np.asarray(copies.event), copies.time, copies.has_flag).correct(NEVER)
    copies = copies._replace(event=corrected.copy, version=version, time=corrected.time)
    kept = np.flatnonzero(corrected.counts)
    kept = kept[~copies.at(kept).find_duplicates()]
    kept = kept[~fates.is_mismatched[outcomes[kept]]]

    time = corrected.time[kept]
    order = np.lexsort([events.rank[outcomes[kept]], copies.checksum[kept], time])
    return CountedOutcomes(outcomes[kept], time, rank=order.argsort())


def _read_versions(outcomes: pa.Table, window: Integers) -> tuple[Integers, Integers]:
    """Return the columns `subject` and `version` of `Versions`."""
    subject = hash_subjects(outcomes["event_id"], hash_rows(window, hash_texts(outcomes["event"])))
    return subject * ~has_own_time(partial(read_marker, outcomes)), rank_versions(read_marker(outcomes, VERSION_MARKER))
