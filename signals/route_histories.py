"""Stores the hourly summaries of each flag's variations, so that no worker needs to read a week of events."""

import logging
from collections.abc import Iterable, Mapping

import msgspec

from signals.signal import Signal
from signals.statistics.usual import RouteHistory
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

log = logging.getLogger(__name__)


RouteHistories = Mapping[str, RouteHistory]
"""By variation."""


def read_histories(storage: Storage, flag_key: str) -> RouteHistories:
    """Return the stored histories of a flag. A damaged file counts as none, and the next hour replaces it."""
    try:
        return msgspec.json.decode(storage.read(_file_name(flag_key)), type=dict[str, RouteHistory])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError:
        log.warning("%s is damaged, so what is usual for %s is learned again", _file_name(flag_key), flag_key)
        return {}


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
