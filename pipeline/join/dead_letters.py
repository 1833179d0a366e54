"""Decides which unjoined events become dead letters: those that need a person.

A late event needs a person, unless a replay has sent it: then a person has already looked at it. An outcome with a
version needs none either, because corrections are expected to come late.

An event without an exposure needs a person, unless a metric counts it for longer than a fact's window. Say that facts
close after a day, and a ticket is solved three days after its answer. The worker has forgotten that exposure, so it
cannot tell such an outcome from one with a wrong unit ID. Readouts can, because they read the whole metric window.

Nor does feedback that names its request need a person, since a user may rate an answer at any time. A call outcome
does: it comes right after its exposure, so that exposure is lost.

A record from `evidence correct` never needs a person. If it lacks its exposure, its original has the dead letter.
"""

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.dead_letters import REPLAYED_HEADER
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flags import Contract
from contracts.wire.markers import CORRECTED_MARKER
from pipeline.join.corrections import has_version
from pipeline.join.fates import LATE, NO_EXPOSURE
from sinks.formats.arrays import Booleans, DictionaryColumn, map_lookup, to_mask


def needs_dead_letter(events: pa.Table, fate: npt.NDArray[np.int8], contracts: Mapping[str, Contract]) -> Booleans:
    """Return which of these unjoined events become dead letters. `contracts` are by version."""
    is_late = (fate == LATE) & ~_is_replayed(events) & ~has_version(events)
    is_orphan = (fate == NO_EXPOSURE) & ~_may_count_later(events, contracts) & ~_is_feedback(events, contracts)
    is_from_command = to_mask(map_lookup(events["values"], CORRECTED_MARKER).is_valid())
    return np.asarray((is_late | is_orphan) & ~is_from_command)


def _is_replayed(events: pa.Table) -> Booleans:
    headers = events["headers"].combine_chunks()
    is_mark = to_mask(pc.equal(pc.list_flatten(headers).field("key"), REPLAYED_HEADER))
    event_of_header = pc.list_parent_indices(headers).to_numpy()
    return np.isin(np.arange(len(events)), event_of_header[is_mark])


def _may_count_later(events: pa.Table, contracts: Mapping[str, Contract]) -> Booleans:
    def has_longer_metric(version: str, kind: str, event: str, guardrail: str | None) -> bool:
        contract = contracts[version]
        return contract.counting_window(kind, guardrail or event) > contract.window_us

    columns = [DictionaryColumn.encode(events[name]) for name in ("contract_version", "kind", "event", "guardrail")]
    return DictionaryColumn.zip_with(*columns).where(has_longer_metric)


def _is_feedback(events: pa.Table, contracts: Mapping[str, Contract]) -> Booleans:
    """Return which events name a request, and are no call outcomes."""

    def is_call_event(version: str, event: str) -> bool:
        return event in {DEFAULT_CALL_EVENT, contracts[version].call_event}

    versions = DictionaryColumn.encode(events["contract_version"])
    is_call_outcome = versions.zip_with(DictionaryColumn.encode(events["event"])).where(is_call_event)
    return to_mask(events["user_request_id"].combine_chunks().is_valid()) & ~is_call_outcome
