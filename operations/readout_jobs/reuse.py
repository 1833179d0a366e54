"""Loads a flag's stored comparison, if it can stand in for a new comparison."""

from dataclasses import replace
from datetime import datetime
from typing import Final

import msgspec

from contracts.times import to_microseconds
from operations.readout_jobs.freshness import Purpose, ReadoutInputs, choose_refresh
from operations.readout_jobs.stored import read_stored
from readout.observe.refresh import ObservedComparison
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.responder_presence import read_presences, running_responders
from sinks.snapshot import list_snapshot
from sinks.storage import location_of, open_storage
from sinks.waivers import count_waivers
from unit_metrics.experiments.selection import count_experiment_rows
from unit_metrics.tasks.reader import LakePart

MAX_QUICK_ROWS: Final = 1_500_000
"""A readout of this many rows takes about five seconds."""


def find_comparison(
    lake: str, flag_key: str, now: datetime, purpose: Purpose = "decide", experiment: str | None = None
) -> ObservedComparison | None:
    """Return the stored comparison of the flag's newest experiment; None if the caller must compute a readout.

    An outdated comparison is marked, so it proposes no step. It is shown only while a responder can replace it.
    """
    storage = open_storage(lake)
    stored = read_stored(storage, flag_key)
    if stored is None:
        return None

    manifests = newest_manifests(storage)
    contracts = stored_contracts(storage, manifests, flag_key)
    if not contracts or experiment not in {None, contracts[-1].experiment_key}:
        return None

    current = ReadoutInputs.of(contracts[-1], manifests, count_waivers(storage), to_microseconds(now), stored.inputs)
    is_outdated = current.basis != stored.inputs.basis
    if choose_refresh(None, current, purpose) == "recompute":
        return None
    if is_outdated and not running_responders(read_presences(storage), now):
        return None

    comparison = msgspec.msgpack.decode(stored.observed, type=ObservedComparison)
    return replace(comparison, release=replace(comparison.release, is_outdated=is_outdated))


def is_quick(lake: str, flag_key: str) -> bool:
    """Return whether a flag has so few rows that a new readout takes seconds."""
    flag = LakePart(location_of(lake), list_snapshot(open_storage(lake), flag_key))
    return count_experiment_rows(flag) <= MAX_QUICK_ROWS
