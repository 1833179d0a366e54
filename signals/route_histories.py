"""Stores the hourly summaries of each flag's variations, so that no worker needs to read a week of events."""

from collections.abc import Iterable, Mapping

import msgspec

from signals.failures import read_state
from signals.signal import Signal
from signals.statistics.usual import RouteHistory
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

RouteHistories = Mapping[str, RouteHistory]
"""By variation."""


def read_histories(storage: Storage, flag_key: str) -> RouteHistories:
    """Return the stored histories of a flag. A damaged file counts as none, and the next hour replaces it."""
    consequence = f"what is usual for {flag_key} is learned again"
    return read_state(storage, _file_name(flag_key), dict[str, RouteHistory], consequence) or {}


def write_histories(storage: Storage, flag_key: str, histories: RouteHistories) -> None:
    storage.replace(_file_name(flag_key), msgspec.json.encode(histories))


def with_accepted_changes(histories: RouteHistories, accepted: Iterable[tuple[Signal, int]]) -> RouteHistories:
    """Return the histories with a restart for each acknowledged signal, given with the time of its acknowledgement."""
    restarted = dict(histories)
    for signal, time in accepted:
        history = restarted.get(str(signal.variation), RouteHistory())
        restarts = [*history.restarts, (time, signal.unusual)]
        restarted[str(signal.variation)] = msgspec.structs.replace(history, restarts=restarts)
    return restarted


def _file_name(flag_key: str) -> str:
    return f"{Folder.ROUTE_HISTORIES}/{log_id(flag_key)}.json"
