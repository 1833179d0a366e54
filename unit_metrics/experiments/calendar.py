"""When a flag's experiments ran, according to its flag files alone. That decides which days a readout reads."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import Final

from contracts.durations import DAY, Duration, Instant
from contracts.flag_files.fields import State
from contracts.flags import Contract
from contracts.times import MIN_TIME
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

RECENT: Final = 7 * DAY
"""How far the checks of a flag's present traffic look back."""

_MIN_LOOK_BACK: Final = 28 * DAY


@dataclass(frozen=True)
class ExperimentCalendar:
    """The declared times of experiments, in µs. A flag file may have been edited late, so traffic must confirm them."""

    versions: Sequence[Contract]
    """All versions of the flag file, oldest first."""
    changed_at: Mapping[str, Instant]
    """When each version was written; unknown for the versions of early lake formats."""

    @cached_property
    def starts(self) -> dict[str, int]:
        """When each experiment began, oldest first: at its first own state, or else with its first flag file."""
        starts: dict[str, int] = {}
        inherited = {MIN_TIME}  # a release plan without steps is offline from that time
        previous_start = 0
        for key, versions in self._by_experiment.items():
            times = {since for version in versions for _, since in version.states} - inherited
            inherited |= times

            written_at = self.changed_at.get(versions[0].version, 0)
            if written_at > previous_start:  # a copied file may have any time
                times.add(written_at)

            starts[key] = min(times, default=previous_start)
            previous_start = starts[key]
        return starts

    @property
    def route_settings(self) -> set[str]:
        """The names of the settings that a route has in any version."""
        routes = (route for contract in self.versions for route in contract.variations.values())
        return {name for route in routes for name in route.settings}

    def span_of(self, key: str | None) -> TimeSpan:
        """Return the time from the start of an experiment to the start of the next. The first begins at 0."""
        if key is None:
            return ALL_TIME
        since = self.starts[key] if self.before(key) else ALL_TIME.since
        later_starts = (self.starts[str(version.experiment_key)] for version in self.after(key))
        return TimeSpan(since, next(later_starts, ALL_TIME.until))

    def finished_at(self, contract: Contract) -> Instant | None:
        """Return when an experiment's state `cleanup` began, unless the next experiment followed within a week."""
        since = cleanup_start(contract)
        return since if since < self.span_of(contract.experiment_key).until - RECENT else None

    def before(self, key: str | None) -> list[Contract]:
        """Return the versions of the experiments that precede an experiment."""
        return _experiments_until(key, self.versions)

    def after(self, key: str | None) -> list[Contract]:
        """Return the versions of the experiments that follow an experiment."""
        return _experiments_until(key, reversed(self.versions))[::-1]

    @cached_property
    def _by_experiment(self) -> dict[str, list[Contract]]:
        experiments: dict[str, list[Contract]] = {}
        for version in self.versions:
            if version.experiment_key:
                experiments.setdefault(version.experiment_key, []).append(version)
        return experiments


def cleanup_start(contract: Contract) -> Instant:
    """Return when the state `cleanup` begins, if it is the last state; otherwise `ALL_TIME.until`."""
    return start_of_last_state(contract, "cleanup")


def start_of_last_state(contract: Contract, state: State) -> Instant:
    """Return when a state begins, if it is the last state; otherwise `ALL_TIME.until`."""
    return next((since for name, since in contract.states[-1:] if name == state), ALL_TIME.until)


def look_back(contract: Contract) -> Duration:
    """Return how long before an outcome its exposure is searched for: 28 days, or the longest metric window."""
    return max(contract.window.maximum, _MIN_LOOK_BACK)


def _experiments_until(key: str | None, versions: Iterable[Contract]) -> list[Contract]:
    """Return the versions with an experiment that come before the first version with this key."""
    others = takewhile(lambda version: version.experiment_key != key, versions)
    return [version for version in others if version.experiment_key]
