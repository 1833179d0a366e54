"""Decides whether a flag's stored comparison can stand in for a new readout."""

from dataclasses import replace
from datetime import datetime
from typing import Final

import msgspec

from contracts.flags import Contract, load_contract
from contracts.times import to_microseconds
from operations.readouts.inputs import ComparisonBasis
from operations.readouts.stored import read_stored
from readout.observe.refresh import ObservedComparison
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.responder_presence import read_presences, running_responders
from sinks.snapshot import list_snapshot
from sinks.storage import location_of, open_storage
from unit_metrics.history.selection import count_experiment_rows
from unit_metrics.tasks.reader import LakePart

MAX_QUICK_ROWS: Final = 1_500_000
"""A readout of this many rows takes about five seconds."""


def find_comparison(  # noqa: PLR0913 - options
    lake: str,
    flag_key: str,
    now: datetime,
    *,
    experiment: str | None = None,
    may_be_expired: bool = False,
    may_be_outdated: bool = False,
) -> ObservedComparison | None:
    """Return the stored comparison of the flag's newest experiment; None if the caller must compute a readout.

    With `may_be_expired`, it has any age. With `may_be_outdated`, a comparison with another basis is
    returned while a responder can replace it. It is marked, so it proposes no step.
    """
    storage = open_storage(lake)
    stored = read_stored(storage, flag_key)
    if stored is None:
        return None

    now_us = to_microseconds(now)
    if stored.stamp.has_expired(now_us) and not may_be_expired:
        return None

    manifests = newest_manifests(storage)
    contracts = stored_contracts(storage, manifests, flag_key)
    if not contracts or experiment not in {None, contracts[-1].experiment_key}:
        return None

    comparison = msgspec.msgpack.decode(stored.observed, type=ObservedComparison)
    if stored.stamp.inputs.basis == ComparisonBasis.of(contracts[-1], manifests, now_us):
        return comparison

    compared = load_contract(comparison.release.contract, f"{flag_key}.yaml")
    if may_be_outdated and _is_same_test(compared, contracts[-1]) and running_responders(read_presences(storage), now):
        return replace(comparison, release=replace(comparison.release, is_outdated=True))
    return None


def is_quick(lake: str, flag_key: str) -> bool:
    """Return whether a flag has so few rows that a new readout takes seconds."""
    flag = LakePart(location_of(lake), list_snapshot(open_storage(lake), flag_key))
    return count_experiment_rows(flag) <= MAX_QUICK_ROWS


def _is_same_test(old: Contract, new: Contract) -> bool:
    return (old.experiment_key, old.control, old.variations) == (new.experiment_key, new.control, new.variations)
