"""One experiment, from its current flag file, the file's earlier versions, and the traffic.

The worker records what happened, and the current flag file interprets it. Earlier versions only show when a different
route ran, and which split was declared at the time.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from typing import Final, Literal, NamedTuple, Self

import duckdb
import numpy as np

from contracts.durations import Instant
from contracts.errors import UnknownExperiment
from contracts.flag_files.changes import is_shared_change
from contracts.flag_files.fields import State
from contracts.flags import Contract, Route, unit_kind
from sinks.formats.arrays import Booleans, DictionaryColumn
from sinks.snapshot import LakeSnapshot
from unit_metrics.experiments.calendar import ExperimentCalendar
from unit_metrics.experiments.pauses import find_reassignment
from unit_metrics.experiments.silences import find_stops
from unit_metrics.experiments.survey import FlagSurvey
from unit_metrics.experiments.traffic import TrafficCounts
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan, enclosing_span
from unit_metrics.tasks.reader import SnapshotReader

Phase = Literal["internal", "canary", "ab"]
"""The states whose units are compared. `decision` and `cleanup` keep the result of `ab`."""

_PHASES: Final[Mapping[State, Phase]] = {"internal": "internal", "canary": "canary", "ab": "ab"}


class FlagVersion(NamedTuple):
    """A version of a flag file."""

    contract: Contract
    epoch: int
    used: TimeSpan | None
    """The span of the surveyed exposures that were read under this version; None if there are none."""


class DeclaredSplit(NamedTuple):
    """A declared split, and when it was in force."""

    shares: Mapping[str, float]
    used: TimeSpan | None
    """None if the A/B test never ran with this split, for example because it was a canary's split."""


@dataclass(frozen=True)
class FlagExperiment:
    """One experiment of a flag."""

    versions: Sequence[FlagVersion]
    """All versions of the flag file, of any experiment, oldest first."""
    contract: Contract
    """The newest version of this experiment, with its `tested_routes`."""
    survey: FlagSurvey
    calendar: ExperimentCalendar
    covered: TimeSpan
    """The survey has all calls of this span, and for the newest experiment the latest calls. See `selection.py`."""
    reassigned_at: Instant = 0
    """The end of the last pause after which the flag service has assigned units anew."""

    @classmethod
    def read(cls, reader: SnapshotReader, calendar: ExperimentCalendar, current: Contract, covered: TimeSpan) -> Self:
        """Survey the experiment whose newest version is `current`."""
        survey = FlagSurvey.read(reader, current, calendar.route_settings)
        experiment = cls.of(survey, reader.whole.snapshot, calendar, current, covered)
        compared = experiment.spans_of_states([experiment.phase_at(ALL_TIME.until)])
        return replace(experiment, reassigned_at=find_reassignment(reader, current, survey.traffic, compared))

    @classmethod
    def of(
        cls,
        survey: FlagSurvey,
        snapshot: LakeSnapshot,
        calendar: ExperimentCalendar,
        current: Contract,
        covered: TimeSpan,
    ) -> Self:
        """Return the experiment that a survey shows, without `reassigned_at`."""
        newest_epoch = snapshot.epochs[snapshot.contracts[-1].version]  # also of a file that no worker has read yet
        versions = []
        for contract in calendar.versions:
            used = survey.traffic.extent(_read_under(survey.traffic, [contract]))
            versions.append(FlagVersion(contract, snapshot.epochs.get(contract.version, newest_epoch), used))

        experiment = cls(versions, current, survey, calendar, covered)
        return replace(experiment, contract=replace(current, variations=experiment.tested_routes()))

    @property
    def traffic(self) -> TrafficCounts:
        return self.survey.traffic

    @property
    def contracts(self) -> list[Contract]:
        """All versions of the flag file, oldest first."""
        return [version.contract for version in self.versions]

    def as_of(self, version: str) -> Self:
        """Return the experiment as a version of the flag file interprets it."""
        contract = self._by_version.get(version, self.contract)
        return replace(self, contract=contract)

    @cached_property
    def experiment_versions(self) -> list[FlagVersion]:
        """The versions of this experiment, oldest first."""
        return [version for version in self.versions if version.contract.experiment_key == self.contract.experiment_key]

    @property
    def epoch(self) -> int:
        """The epoch of the experiment's latest exposure."""
        return max(self.experiment_versions[::-1], key=lambda version: version.used.until if version.used else 0).epoch

    @cached_property
    def span(self) -> TimeSpan:
        """The time between the flag's previous experiment and its next one."""
        later = [version.contract for version in self.versions[self._position(self.contract) :]]
        following = next((contract for contract in later if _is_other_experiment(contract, self.contract)), None)
        return TimeSpan(self._start_of(self.contract), self._start_of(following) if following else ALL_TIME.until)

    @property
    def lacks_latest_calls(self) -> bool:
        """Whether the flag has calls after those of the survey, as it may have for a past experiment."""
        has_successor = self.calendar.span_of(self.contract.experiment_key).until != ALL_TIME.until
        return has_successor and self.covered.until != ALL_TIME.until

    @property
    def skipped_until(self) -> Instant | None:
        """The end of the early days that were not read, such as months of control alone; None if all were read."""
        return self.covered.since if self.covered.since > self.span.since else None

    @cached_property
    def is_since_start(self) -> Booleans:
        """Which rows of the traffic are from the experiment's start or later, and after its skipped days.

        Only these rows may decide anything about its units, because it varies how many earlier days are read.
        """
        return self.traffic.last >= (self.skipped_until or self.span.since)

    def stops_of(self, variation: str, burst: float) -> list[TimeSpan]:
        """Return the spans in which a variation got no traffic while another variation did, as after a rollback.

        A unit's calls come in bursts of this size, so more calls must be absent before a stop is significant.
        """
        traffic = self.traffic
        all_calls = traffic.by_slot(self.is_since_start)
        own_calls = traffic.by_slot(self.is_since_start & traffic.is_variation(variation))

        slot_starts = [*traffic.slot_times.tolist(), ALL_TIME.until]
        runs = find_stops(all_calls, own_calls, burst)
        return [TimeSpan(slot_starts[run.start], slot_starts[run.stop]) for run in runs]

    def is_running(self, variation: str, phase: Phase, burst: float) -> bool:
        """Return whether a variation still gets traffic."""
        allocation = self.contract.allocation if phase == "ab" else None
        is_allocated = not allocation or variation in allocation  # without an allocation, any variation may get units
        has_stopped = any(stop.until == ALL_TIME.until for stop in self.stops_of(variation, burst))
        return is_allocated and not has_stopped

    def comparison_start(self, candidate: str) -> Instant:
        """Return when a candidate's comparison began: after a replaced route, assignment unit or assignment."""
        traffic = self.traffic
        is_compared = traffic.variation.where(lambda name: name in {candidate, self.contract.control})
        is_other_unit = traffic.version.zip_with(traffic.unit).where(self._is_replaced_unit)
        is_outdated = (
            self._ran_route_replaced_in(self._contracts_of_same_test(candidate)) & is_compared
        ) | is_other_unit
        before = traffic.extent(is_outdated & self.test_span.contains(traffic.last))
        return max(before.until if before else self.span.since, self.reassigned_at, self.returned_at)

    @property
    def returned_at(self) -> Instant:
        """When a canary began that follows a decision and still runs, as on a winner's way back; 0 if there is none."""
        was_decided = any(state == "decision" for state, _ in self.contract.states)
        if not was_decided:
            return 0
        last_state, since = self.contract.states[-1]
        return since if last_state == "canary" else 0

    def shared_changes(self, candidate: str) -> list[int]:
        """Return the times at which the routes of control and a candidate changed in the same way."""
        steps = pairwise(self._contracts_of_same_test(candidate))
        times = (self._switched_at(before, after) for before, after in steps if before.variations != after.variations)
        return [time for time in times if time is not None]

    def planned_routes(self, variation: str) -> list[Route]:
        """Return all routes that a variation has had in this test, ending with its current route.

        There are several routes if control and the candidate were changed in the same way, which continues the test.
        """
        candidates = [*self.candidates()] if variation == self.contract.control else [variation]
        contracts = [contract for candidate in candidates for contract in self._contracts_of_same_test(candidate)]
        return [contract.variations[variation] for contract in (*contracts, self.contract)]

    def tested_routes(self) -> dict[str, Route]:
        """Return the routes of the current flag file, restoring tested routes that a cleanup removed or replaced."""
        routes = dict(self.contract.variations)
        tested = [
            version.contract
            for version in self.experiment_versions
            if version.used and version.used.since < self.test_span.until
        ]
        has_ended = self.traffic.last.max(initial=0) >= self.test_span.until
        is_of_test = self.test_span.contains(self.traffic.last)

        for contract in reversed(tested):
            for name, route in contract.variations.items():
                calls = self.traffic.is_variation(name) & is_of_test
                was_replaced = has_ended and contract is tested[-1] and (calls & self._ran_replaced_route).any()
                if was_replaced or (name not in routes and calls.any()):
                    routes[name] = route
        return routes

    def untested_candidates(self) -> Iterator[str]:
        """Yield the candidates whose route in the flag file is not the route that was tested."""
        declared = self._by_version[self.contract.version]
        for name in declared.candidates:
            has_changed = self.contract.variations[name].conflicts(declared.variations[name])
            if has_changed and not is_shared_change(self.contract, declared, name):
                yield name

    def had_current_route(self, variation: str, time: Instant) -> bool:
        """Return whether a variation has run its current route ever since a time, as far as the survey shows."""
        traffic = self.traffic
        before = traffic.extent(self._ran_replaced_route & traffic.is_variation(variation))
        if before is None:
            return True
        after = traffic.extent(traffic.is_variation(variation) & (traffic.first >= before.until))
        return after is not None and time >= after.since

    def calls_of_earlier_routes(self, variation: str) -> Booleans:
        """Return which of a variation's calls belong to a route that only an earlier flag file planned for it.

        A call that shows no route, such as a fallback, belongs to the route of the file that it was read under.
        """
        traffic = self.traffic
        route = self.contract.variations[variation]
        earlier = [
            contract
            for contract in self._earlier_contracts
            if contract.variations.get(variation, route).conflicts(route)
        ]
        is_current = self._ran_route_of(self.contract)
        shows_route = traffic.route.where(lambda *report: any(report)) & ~traffic.is_incident

        is_of_earlier_route = _read_under(traffic, earlier) & ~(is_current & shows_route)
        for contract in earlier:
            is_of_earlier_route |= self._ran_route_of(contract) & ~is_current
        return is_of_earlier_route & traffic.is_variation(variation)

    def has_calls_under(self, contracts: Collection[Contract], span: TimeSpan) -> bool:
        """Return whether any call in a span was read under one of these versions."""
        return bool((_read_under(self.traffic, contracts) & span.contains(self.traffic.first)).any())

    def phase_at(self, now: Instant) -> Phase:
        """Return the phase whose units a readout compares at a time."""
        states = [(_PHASES[state], since) for state, since in self.contract.states if state in _PHASES]
        begun = [phase for phase, since in states if since <= now]
        return begun[-1] if begun else "ab"

    def spans_of_states(self, states: Collection[State], since: Instant = 0) -> list[TimeSpan]:
        """Return the spans of these states from a time on. A flag without states is always in `ab`."""
        ladder = [*(self.contract.states or [("ab", ALL_TIME.since)]), ("offline", ALL_TIME.until)]
        limits = TimeSpan(since, ALL_TIME.until).intersection(self.span)
        spans = (
            TimeSpan(start, end).intersection(limits)
            for (state, start), (_, end) in pairwise(ladder)
            if state in states
        )
        return [span for span in spans if span.length]

    @cached_property
    def pauses(self) -> list[TimeSpan]:
        """The spans of the state `offline` that another state has ended."""
        return [span for span in self.spans_of_states(["offline"]) if span.until < self.span.until]

    @cached_property
    def allocations(self) -> list[DeclaredSplit]:
        """The splits that the experiment has declared, oldest first; empty if the current flag file has no split."""
        allocations: list[DeclaredSplit] = []
        for version in self.experiment_versions if self.contract.allocation else ():
            shares = version.contract.allocation
            used = version.used
            if version.contract != self.contract and not _was_in_test(version):
                used = None
            if allocations and allocations[-1].shares == shares:
                used = enclosing_span([allocations.pop().used, used])
            if shares:
                allocations.append(DeclaredSplit(shares, used))
        return allocations

    def candidates(self) -> Iterator[str]:
        """Yield the variations to compare with control, which have either an allocation or actual traffic."""
        rollback = self.contract.flag.rollback
        is_live = self.span.contains(self.traffic.last) & self.is_since_start
        for name in self.contract.variations:
            has_calls = (self.traffic.is_variation(name) & is_live).any()
            if self.allocations:
                was_allotted = any(allocation.shares.get(name) for allocation in self.allocations)
                takes_part = name in self.contract.allocation or (was_allotted and has_calls)
            else:
                is_for_rollbacks = rollback is not None and name == rollback.default_variation
                takes_part = has_calls and not is_for_rollbacks
            if takes_part and name != self.contract.control:
                yield name

    @cached_property
    def test_span(self) -> TimeSpan:
        """The time of the experiment, up to the end of its A/B test."""
        tests = self.spans_of_states(["ab"])
        is_over = bool(tests) and self.contract.state_at(tests[-1].until) in {"decision", "cleanup"}
        return TimeSpan(self.span.since, tests[-1].until) if is_over else self.span

    def _contracts_of_same_test(self, candidate: str) -> list[Contract]:
        """Return a contract for each earlier set of routes in the same test, followed by the current contract.

        The test stays the same if the routes of control and the candidate change in the same way.
        """
        today = self.contract
        contracts = []
        for version in self.experiment_versions:
            if is_shared_change(version.contract, today, candidate):
                routes = dict(today.variations)
                for name in filter(None, (candidate, today.control)):
                    routes[name] = routes[name].with_values_of(version.contract.variations[name])
                contracts.append(replace(today, variations=routes))
        return [*contracts, today]

    def _switched_at(self, before: Contract, after: Contract) -> Instant | None:
        """Return the time that best separates calls on the old routes from calls on the new routes."""
        traffic = self.traffic
        answers = traffic.calls * (~traffic.is_incident & self.span.contains(traffic.last))
        old = answers * self._ran_route_of(before)
        new = answers * self._ran_route_of(after)

        lead_of_old = np.cumsum(old - new)
        return int(traffic.last[lead_of_old.argmax()]) + 1 if lead_of_old.max(initial=0) else None

    def _position(self, contract: Contract) -> int:
        return max(number for number, version in enumerate(self.versions) if version.contract == contract)

    def _start_of(self, contract: Contract) -> Instant:
        """Return when an experiment replaced the previous experiment; 0 for a flag's first experiment."""
        earlier = [version.contract for version in self.versions[: self._position(contract)]]
        others = [previous for previous in earlier if _is_other_experiment(previous, contract)]
        used = self.traffic.extent(_read_under(self.traffic, others))
        if used is None:  # the previous experiment had no calls, or its days were skipped
            declared_start = self.calendar.span_of(contract.experiment_key).since
            return declared_start if declared_start <= self.covered.since else ALL_TIME.since
        # If the file was edited late, its own states say when the experiment began.
        inherited = {since for other in others for _, since in other.states}
        declared = [since for _, since in contract.states if since > used.since and since not in inherited]
        return min([used.until, *declared])

    @cached_property
    def _ran_replaced_route(self) -> Booleans:
        return self._ran_route_replaced_in([self.contract])

    def _ran_route_replaced_in(self, current: Sequence[Contract]) -> Booleans:
        """Return which calls ran a route that only an earlier flag file planned, before the new route took over.

        The flag files alone say which routes are old, since the last call under an earlier file may be in a skipped
        day. If the file was edited before the deployment, the old route continues until the new route first runs. Later
        calls on the old route are drift. Correcting a misspelled name replaces nothing, as no call ran that name.
        """
        traffic = self.traffic
        is_current = np.logical_or.reduce([self._ran_route_of(contract) for contract in current])
        is_old = np.zeros(len(is_current), bool)
        is_replaced = np.zeros(len(is_current), bool)
        for contract in self._earlier_contracts:
            was_planned = self._ran_route_of(contract) & ~is_current & ~traffic.is_incident
            is_old |= was_planned
            is_replaced |= was_planned & _read_under(traffic, [contract])

        # In this experiment, the new route must take over again: whether it ran in a skipped day is unknown.
        is_new = is_current & ~traffic.is_incident & ~traffic.is_evaluation
        for name in self.contract.variations:
            is_variation = traffic.is_variation(name)
            before_edit = traffic.extent(is_replaced & is_variation)
            is_after_edit = traffic.first >= (before_edit.until if before_edit else ALL_TIME.since)
            for calls in (is_variation & ~self.is_since_start, is_variation & self.is_since_start):
                new = traffic.extent(calls & is_new & is_after_edit)
                is_replaced |= calls & is_old & (traffic.last < (new.since if new else ALL_TIME.until))
        return is_replaced & traffic.variation.where(self.contract.variations.__contains__)

    def _ran_route_of(self, contract: Contract) -> Booleans:
        """Return which calls report nothing that differs from their variation's route in a flag file."""
        return self._variations_and_routes.where(partial(_is_planned_route, contract))

    @cached_property
    def _variations_and_routes(self) -> DictionaryColumn:
        return self.traffic.variation.zip_with(self.traffic.route)

    @cached_property
    def _earlier_contracts(self) -> list[Contract]:
        return self.contracts[: self._position(self.contract)]

    def _is_replaced_unit(self, version: str, reported_unit: str | None) -> bool:
        previous_unit = self._by_version[version].unit
        current_unit = self.contract.unit
        return (
            None not in {previous_unit, current_unit}
            and previous_unit != current_unit
            and (reported_unit is None or unit_kind(reported_unit) == previous_unit)
        )

    @cached_property
    def _by_version(self) -> dict[str, Contract]:
        return {version.contract.version: version.contract for version in self.versions}


def flag_keys(connection: duckdb.DuckDBPyConnection) -> list[str]:
    """Return the keys of all flags that the lake has a contract of."""
    return [key for (key,) in connection.sql("SELECT DISTINCT flag_key FROM source.contracts ORDER BY ALL").fetchall()]


def newest_contract(versions: Sequence[Contract], experiment: str | None) -> Contract:
    """Return the newest version of the named experiment, or of the newest experiment. Raises UnknownExperiment."""
    experiments = [contract for contract in versions if contract.experiment_key]
    if experiment is None:
        return experiments[-1] if experiments else versions[-1]

    by_key = {str(contract.experiment_key): contract for contract in experiments}
    if experiment not in by_key:
        flag_key = versions[-1].flag_key
        raise UnknownExperiment(f"{flag_key} has no experiment {experiment}; it has: {', '.join(by_key) or 'none'}")
    return by_key[experiment]


def _is_other_experiment(contract: Contract, other: Contract) -> bool:
    return contract.experiment_key not in {None, other.experiment_key}


def _is_planned_route(contract: Contract, variation: str, report: tuple[str, str, str, str]) -> bool:
    route = contract.variations.get(variation)
    return route is not None and not route.drift(*report)


def _was_in_test(version: FlagVersion) -> bool:
    """Return whether a version of the flag file was in use during the A/B test, according to that version's states.

    If it was not, its allocation may have been meant for the canary.
    """
    contract = version.contract
    used = version.used
    if used is None or not contract.states:
        return True
    changes = [since for _, since in contract.states if used.since < since < used.until]
    return any(contract.state_at(time) == "ab" for time in (used.since, *changes))


def _read_under(traffic: TrafficCounts, contracts: Collection[Contract]) -> Booleans:
    versions = {contract.version for contract in contracts}
    return traffic.version.where(versions.__contains__)
