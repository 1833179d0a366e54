"""Adds each hour of a flag's traffic to its stored history, from the events that the rule holds anyway."""

from collections.abc import Mapping

from msgspec.structs import replace

from contracts.durations import DAY, HOUR
from contracts.flags import Contract
from contracts.model_names import is_same_model
from signals.route_histories import RouteHistories, read_histories, write_histories
from signals.rules.route_traffic import RouteTraffic, summarised_through
from signals.statistics.usual import HISTORY, RouteHistory
from sinks.storage import Storage
from unit_metrics.kernel.call_events import CallEvents


class HistoryKeeper:
    """Keeps the histories of all flags up to date. It reads and writes the lake once per flag and hour."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._histories: dict[str, RouteHistories] = {}
        self._updated_for: dict[str, tuple[str, int]] = {}
        """By flag: the version of its file, and the hour."""

    def update(self, contract: Contract, events: CallEvents, since: int, now: int) -> RouteHistories:
        """Return a flag's histories at `now`. `events` are complete from `since` on. Times are µs."""
        flag_key = contract.flag_key
        state = contract.version, summarised_through(now)
        if self._updated_for.get(flag_key) != state:
            stored = read_histories(self._storage, flag_key)  # another worker may have had the rules meanwhile
            traffic = RouteTraffic(events or CallEvents.empty(contract), since)
            histories = _extend(stored, contract, traffic, now)
            if histories != stored:
                write_histories(self._storage, flag_key, histories)

            self._histories[flag_key] = histories
            self._updated_for[flag_key] = state
        return self._histories[flag_key]


def _extend(stored: RouteHistories, contract: Contract, traffic: RouteTraffic, now: int) -> RouteHistories:
    """Return the history of each variation in the flag file, with the new hours and without the oldest."""
    first_whole_hour = (traffic.since + HOUR - 1) // HOUR * HOUR
    oldest = summarised_through(now) - HISTORY - DAY  # a worker may evaluate the last day again

    histories = {}
    for number, name in enumerate(sorted(contract.variations)):
        route = contract.variations[name].parts
        history = stored.get(name, RouteHistory(route=route))
        if not _is_same_route(history.route, route):
            history = replace(history, restarts=[*history.restarts, (now, None)])

        history = replace(history, route=route, through=max(history.through, first_whole_hour))
        history = traffic.extend(history, number, now)
        histories[name] = replace(history, hours=[hour for hour in history.hours if hour.start >= oldest])
    return histories


def _is_same_route(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Return whether the parts that both routes name agree. Pinning the model's snapshot changes no route."""
    changed = {part for part in before.keys() & after.keys() if before[part] != after[part]}
    if changed == {"model_route"}:
        return is_same_model(before["model_route"], after["model_route"])
    return not changed
