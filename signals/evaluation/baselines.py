"""Adds each hour of a flag's traffic to its stored baseline, from the events that the rule holds anyway."""

from collections.abc import Mapping

from msgspec.structs import replace

from contracts.durations import DAY, HOUR, Instant
from contracts.flag_files.model_names import is_same_model
from contracts.flags import Contract
from signals.failures import Failures
from signals.route_baselines import RouteBaselines, read_baselines, write_baselines
from signals.rules.route_traffic import RouteTraffic, summarised_through
from signals.statistics.usual import LONGEST_PATTERN, RouteBaseline
from signals.statistics.windows import SLOW_STEP
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents


class BaselineKeeper:
    """Keeps the baselines of all flags up to date. It reads and writes the lake once per flag and hour.

    While the lake refuses that, a baseline grows in memory, and the lake is tried again every five minutes.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._failures = Failures()
        self._baselines: dict[str, RouteBaselines] = {}
        self._updated_for: dict[str, tuple[str, int]] = {}
        """By flag: the version of its file, and the hour."""
        self._retry_at: dict[str, Instant] = {}
        """By flag whose baseline is not saved: the event time of the next attempt."""
        self._loaded: set[str] = set()
        """The flags whose stored baseline has been read."""

    def update(self, contract: Contract, events: CallEvents, since: Instant, now: Instant) -> RouteBaselines:
        """Return a flag's baselines at `now`. `events` are complete from `since` on."""
        flag_key = contract.flag_key
        state = contract.version, summarised_through(now)
        if self._updated_for.get(flag_key) == state and now < self._retry_at.get(flag_key, NEVER):
            return self._baselines[flag_key]

        stored = self._read(flag_key)  # another worker may have had the rules meanwhile
        baselines = self._baselines.get(flag_key, {})
        if stored is not None:
            baselines = _merge(stored, baselines) if flag_key in self._retry_at else stored
        baselines = _extend(baselines, contract, RouteTraffic(events, since), now)
        self._baselines[flag_key] = baselines
        self._updated_for[flag_key] = state

        self._retry_at[flag_key] = now + SLOW_STEP
        if stored is not None:  # never overwrite a baseline that could not be read
            with self._failures.attempt(f"save the baseline of {flag_key}"):
                if baselines != stored:
                    write_baselines(self._storage, flag_key, baselines)
                del self._retry_at[flag_key]
        return baselines

    def problem(self, flag_key: str) -> str:
        """Return the cause and the fix if a flag's past is unknown because it cannot be read; else an empty string."""
        return "" if flag_key in self._loaded else self._failures.problem(_read_task(flag_key))

    def _read(self, flag_key: str) -> RouteBaselines | None:
        stored = None
        with self._failures.attempt(_read_task(flag_key)):
            stored = read_baselines(self._storage, flag_key)
            self._loaded.add(flag_key)
        return stored


def _read_task(flag_key: str) -> str:
    return f"read the baseline of {flag_key}"


def _merge(stored: RouteBaselines, unsaved: RouteBaselines) -> RouteBaselines:
    """Return the stored baselines, with the hours and the changes of route that are only in memory."""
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


def _extend(stored: RouteBaselines, contract: Contract, traffic: RouteTraffic, now: Instant) -> RouteBaselines:
    """Return the baseline of each variation in the flag file, with the new hours and without the oldest."""
    first_whole_hour = (traffic.since + HOUR - 1) // HOUR * HOUR
    oldest = summarised_through(now) - LONGEST_PATTERN - DAY  # a worker may evaluate the last day again

    baselines = {}
    for number, name in enumerate(sorted(contract.variations)):
        route = contract.variations[name].parts
        baseline = stored.get(name, RouteBaseline(route=route))
        if not _is_same_route(baseline.route, route):
            baseline = replace(baseline, restarts=[*baseline.restarts, (now, None)])

        baseline = replace(baseline, route=route, through=max(baseline.through, first_whole_hour))
        baseline = traffic.extend(baseline, number, now)
        baselines[name] = replace(baseline, hours=[hour for hour in baseline.hours if hour.start >= oldest])
    return baselines


def _is_same_route(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Return whether the parts that both routes name agree. Pinning the model's snapshot changes no route."""
    changed = {part for part in before.keys() & after.keys() if before[part] != after[part]}
    if changed == {"model_route"}:
        return is_same_model(before["model_route"], after["model_route"])
    return not changed
