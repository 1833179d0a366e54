"""Adds each hour of a flag's traffic to its stored history, from the events that the rule holds anyway."""

from collections.abc import Mapping

from msgspec.structs import replace

from contracts.durations import DAY, HOUR, Instant
from contracts.flag_files.model_names import is_same_model
from contracts.flags import Contract
from signals.failures import Failures
from signals.route_histories import RouteHistories, read_histories, write_histories
from signals.rules.route_traffic import RouteTraffic, summarised_through
from signals.statistics.usual import LONGEST_PATTERN, RouteHistory
from signals.statistics.windows import SLOW_STEP
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents


class HistoryKeeper:
    """Keeps the histories of all flags up to date. It reads and writes the lake once per flag and hour.

    While the lake refuses that, a history grows in memory, and the lake is tried again every five minutes.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._failures = Failures()
        self._histories: dict[str, RouteHistories] = {}
        self._updated_for: dict[str, tuple[str, int]] = {}
        """By flag: the version of its file, and the hour."""
        self._retry_at: dict[str, Instant] = {}
        """By flag whose history is not saved: the event time of the next attempt."""
        self._loaded: set[str] = set()
        """The flags whose stored history has been read."""

    def update(self, contract: Contract, events: CallEvents, since: Instant, now: Instant) -> RouteHistories:
        """Return a flag's histories at `now`. `events` are complete from `since` on."""
        flag_key = contract.flag_key
        state = contract.version, summarised_through(now)
        if self._updated_for.get(flag_key) == state and now < self._retry_at.get(flag_key, NEVER):
            return self._histories[flag_key]

        stored = self._read(flag_key)  # another worker may have had the rules meanwhile
        histories = self._histories.get(flag_key, {})
        if stored is not None:
            histories = _merge(stored, histories) if flag_key in self._retry_at else stored
        histories = _extend(histories, contract, RouteTraffic(events, since), now)
        self._histories[flag_key] = histories
        self._updated_for[flag_key] = state

        self._retry_at[flag_key] = now + SLOW_STEP
        if stored is not None:  # never overwrite a history that could not be read
            with self._failures.attempt(f"save the history of {flag_key}"):
                if histories != stored:
                    write_histories(self._storage, flag_key, histories)
                del self._retry_at[flag_key]
        return histories

    def problem(self, flag_key: str) -> str:
        """Return the cause and the fix if a flag's past is unknown because it cannot be read; else an empty string."""
        return "" if flag_key in self._loaded else self._failures.problem(_read_task(flag_key))

    def _read(self, flag_key: str) -> RouteHistories | None:
        stored = None
        with self._failures.attempt(_read_task(flag_key)):
            stored = read_histories(self._storage, flag_key)
            self._loaded.add(flag_key)
        return stored


def _read_task(flag_key: str) -> str:
    return f"read the history of {flag_key}"


def _merge(stored: RouteHistories, unsaved: RouteHistories) -> RouteHistories:
    """Return the stored histories, with the hours and the changes of route that are only in memory."""
    merged = {**unsaved, **stored}
    for name in stored.keys() & unsaved.keys():
        old, new = stored[name], unsaved[name]
        new_restarts = [restart for restart in new.restarts if restart not in old.restarts]
        merged[name] = replace(
            old,
            route=new.route if new_restarts else old.route,
            restarts=[*old.restarts, *new_restarts],
            hours=[*old.hours, *(hour for hour in new.hours if hour.start >= old.through)],
            through=max(old.through, new.through),
        )
    return merged


def _extend(stored: RouteHistories, contract: Contract, traffic: RouteTraffic, now: Instant) -> RouteHistories:
    """Return the history of each variation in the flag file, with the new hours and without the oldest."""
    first_whole_hour = (traffic.since + HOUR - 1) // HOUR * HOUR
    oldest = summarised_through(now) - LONGEST_PATTERN - DAY  # a worker may evaluate the last day again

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
