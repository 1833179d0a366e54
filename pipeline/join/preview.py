"""Applies the join's rules to some events in memory, for commands that explain what workers do with them."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import Contract
from pipeline.join.fates import FATES, decide_fates, read_events
from pipeline.join.open_events import CloseInput
from sinks.committing.manifest import Horizon
from sinks.formats.arrays import Booleans
from sinks.formats.segments import RESIDUE, in_memory_segment

_PIECE_BYTES: Final = 32 * 2**20


@dataclass(frozen=True, slots=True)
class JoinPreview:
    """The result of the join for each event."""

    is_duplicate: Booleans
    is_mismatched: Booleans
    """Whether the event falls into a window of another variation."""
    crosses: Booleans
    """Whether the event's window overlaps a window of another variation."""


def preview_join(events: pa.Table, contracts: Iterable[Contract]) -> JoinPreview:
    """Join a non-empty table of `EVENT` rows, as if there were no other events and no event were late."""
    versions = {contract.version: contract for contract in contracts}
    inputs = CloseInput(
        partition=0,
        checkpoint=0,
        closed_through=None,
        watermark=0,
        allowed_lateness=0,
        horizons={contract.flag_key: Horizon(longest_window=contract.window_us) for contract in versions.values()},
        contracts=versions,
        old=(),
        new=[in_memory_segment(events.unify_dictionaries().combine_chunks())],
        residue=(),
        everything=True,
    )
    fates = decide_fates(inputs, *read_events(inputs, np.arange(len(events)), RESIDUE.empty_table(), _PIECE_BYTES))
    crosses = np.append(fates.windows.crossing(), [False])  # an event without a window has the index -1
    return JoinPreview(fates.fate == FATES.index("duplicate"), fates.is_mismatched, crosses[fates.window])
