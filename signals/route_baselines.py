"""Stores the hourly summaries of each flag's variations, so that no worker needs to read a week of events."""

from collections.abc import Iterable, Mapping

import msgspec

from signals.failures import read_state
from signals.signal import Signal
from signals.statistics.usual import RouteBaseline
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage

RouteBaselines = Mapping[str, RouteBaseline]
"""By variation."""


def read_baselines(storage: Storage, flag_key: str) -> RouteBaselines:
    """Return the stored baselines of a flag. A damaged file counts as none, and the next hour replaces it."""
    consequence = f"what is usual for {flag_key} is learned again"
    return read_state(storage, _file_name(flag_key), dict[str, RouteBaseline], consequence) or {}


def write_baselines(storage: Storage, flag_key: str, baselines: RouteBaselines) -> None:
    storage.replace(_file_name(flag_key), msgspec.json.encode(baselines))


def with_accepted_changes(baselines: RouteBaselines, accepted: Iterable[tuple[Signal, int]]) -> RouteBaselines:
    """Return the baselines with a restart for each acknowledged signal, given with the time of its acknowledgement."""
    restarted = dict(baselines)
    for signal, time in accepted:
        baseline = restarted.get(str(signal.variation), RouteBaseline())
        restarts = [*baseline.restarts, (time, signal.unusual)]
        restarted[str(signal.variation)] = msgspec.structs.replace(baseline, restarts=restarts)
    return restarted


def _file_name(flag_key: str) -> str:
    return f"{Folder.ROUTE_HISTORIES}/{log_id(flag_key)}.json"
