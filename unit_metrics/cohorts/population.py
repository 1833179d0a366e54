"""Selects each candidate's cohorts: the units of the current phase, and the units of the last few days."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from contracts.durations import DAY, Instant
from contracts.flag_files.fields import State
from contracts.metrics.intervals import ControlAndCandidate
from sinks.formats.arrays import Booleans
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.horizon import DataHorizon
from unit_metrics.cohorts.unit_sets import EntrySet, UnitSet
from unit_metrics.experiments.experiment import FlagExperiment, Phase
from unit_metrics.history.context import UnitContext
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan, is_during
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.tasks.reader import SnapshotReader

PHASE_SCOPE: Final = "phase"
"""The scope of the units that decide who wins."""

RELEASE_SCOPE: Final = "release"
"""The scope of all units, in any state."""

RECENT_SCOPES: Final = {"last day": 1, "last 3 days": 3, "last 7 days": 7}
"""The scopes of recent traffic, with their lengths in days. A returning unit enters these scopes again."""

LATEST_SCOPE: Final = "latest"
"""The scope of the last day in which a candidate had calls, even if control had none."""

_PUBLIC_STATES: Final[Sequence[State]] = ("canary", "ab", "decision", "cleanup")
"""The states that count as recent traffic. `internal` is left out, because employees are not a random sample."""


@dataclass(frozen=True)
class ExperimentPopulation:
    """Reads the entries and cohorts of an experiment on demand, and caches them."""

    reader: SnapshotReader
    experiment: FlagExperiment
    phase: Phase
    control: str
    attributes: Sequence[str] = ()
    ids: Sequence[str] = ()
    segments: Sequence[str] = ()
    """`attributes`, `ids` and `segments` are read from each unit's entry; see `EntryQuery`."""
    with_ids: bool = False
    with_profiles: bool = False
    is_phase_only: bool = False
    """Whether `PHASE_SCOPE` is the only scope. A returning unit then has one entry, instead of up to six."""
    with_recounts: bool = False
    outages: Mapping[str, Sequence[TimeSpan]] = field(default_factory=dict)
    """These two fields are as in `EntryQuery`."""
    context: UnitContext = field(default_factory=UnitContext)
    _entries: dict[tuple[int, str | None, tuple[str, ...]], EntrySet] = field(default_factory=dict)
    _cohorts: dict[tuple[str, str, str | None], Cohort] = field(default_factory=dict)

    @property
    def is_provisional(self) -> bool:
        """Whether values count before their windows have ended.

        They do before the A/B test, when the readout only looks for harm.
        """
        return self.phase != "ab"

    @cached_property
    def horizon(self) -> DataHorizon:
        return DataHorizon.read(self.reader, self.experiment)

    @cached_property
    def candidates(self) -> Mapping[str, int]:
        """The variations that are compared with control, and when each comparison began."""
        return {name: self.experiment.comparison_start(name) for name in self.experiment.candidates()}

    @cached_property
    def grows_until(self) -> Instant:
        """The time until which a unit's later visits count, for metrics with a `minimumWindow`.

        Counting stops at the decision date, because the final analysis tests the data only once. It also stops when the
        phase ends, and when control or all candidates stop running, because later visits would dilute the result.
        """
        phase_ends = [span.until for span in self.experiment.spans_of_states([self.phase])[-1:]]
        decision_time = self.experiment.contract.decision_time or ALL_TIME.until
        return min(decision_time, self._ran_until([self.control]), self._ran_until(self.candidates), *phase_ends)

    def cohort(self, candidate: str, scope: str = PHASE_SCOPE, unit: str | None = None) -> Cohort:
        """Return the cohort of a candidate and control.

        `unit` is an attribute such as `customer_id`, for metrics that do not use the assigned unit.
        """
        if (candidate, scope, unit) not in self._cohorts:
            names = ControlAndCandidate(self.control, candidate)
            entries = self.entries(self.candidates[candidate], unit)
            units = ControlAndCandidate(*(entries.units(name, scope) for name in names))
            self._cohorts[candidate, scope, unit] = Cohort(self.experiment, self.horizon, names, units)
        return self._cohorts[candidate, scope, unit]

    def units_by_variation(self, unit: str | None = None, only: tuple[str, ...] = ()) -> dict[str, UnitSet]:
        """Return the units of each variation in the compared phase; control is first."""
        since = {self.control: min(self.candidates.values(), default=0), **self.candidates}
        return {name: self.entries(time, unit, only).units(name, PHASE_SCOPE) for name, time in since.items()}

    def entries(self, since: Instant, unit: str | None = None, only: tuple[str, ...] = ()) -> EntrySet:
        """Return the entries of the comparisons that began at `since`. `only` limits them to some unit IDs."""
        if (since, unit, only) not in self._entries:
            query = EntryQuery(
                scopes=self._scopes(since),
                variations=[self.control, *self.candidates],
                unit=unit,
                attributes=self.attributes,
                ids=[name for name in self.ids if name != unit],
                segments=self.segments,
                flagless_events=self.horizon.flagless_events,
                unreadable_metrics=[*self.horizon.table_errors],
                with_ids=self.with_ids,
                with_profiles=self.with_profiles,
                only=only,
                grows_until=self.grows_until,
                with_recounts=self.with_recounts and not only,
                outages=self.outages,
            )
            histories = None if only else self.context.histories
            self._entries[since, unit, only] = EntrySet.read(self.reader, self.experiment, query, histories)
        return self._entries[since, unit, only]

    def traffic_of(self, candidate: str) -> Booleans:
        """Return which rows of the traffic are a candidate's attempts in the compared phase."""
        traffic = self.experiment.traffic
        is_compared = is_during(self.experiment.spans_of_states([self.phase], self.candidates[candidate]), traffic.last)
        return is_compared & traffic.is_variation(candidate) & ~traffic.is_evaluation

    def explain_no_entry(self, time: Instant) -> str:
        """Explain why an exposure at this time did not become an entry."""
        experiment = self.experiment
        state = experiment.contract.state_at(time) if experiment.contract.states else "ab"
        if not experiment.span.since <= time < experiment.span.until:
            return "in another experiment"
        if state in {None, "offline"}:
            return "while the test was not running" if state else "before the first state"
        if state != self.phase:
            return f"in the state {state}, while the readout compares the state {self.phase}"
        if time < (start := min(self.candidates.values(), default=0)):
            traffic = experiment.traffic
            if (traffic.variation.where(self.candidates.__contains__) & (traffic.last >= start)).any():
                return "before the route or the assignment unit changed"
            return "while a replaced route or assignment unit still runs (deploy the one in the flag file)"
        return "in an excluded segment, for another assignment unit, or to a variation outside the test"

    def _scopes(self, since: Instant) -> dict[str, list[TimeSpan]]:
        experiment = self.experiment
        scopes = {PHASE_SCOPE: experiment.spans_of_states([self.phase], since)}
        if self.is_phase_only:
            return scopes
        scopes[RELEASE_SCOPE] = experiment.spans_of_states(["internal", *_PUBLIC_STATES])

        # Recent traffic begins with the phase, so that a restarted test is not judged by its earlier units.
        # It begins anew when a winner enters the state `decision` again, as after a rollback for a provider's failures.
        phase_start = min((span.since for span in scopes[PHASE_SCOPE]), default=since)
        since = max([phase_start, *(span.since for span in experiment.spans_of_states(["decision"])[1:])])
        candidates_until = self._ran_until(self.candidates)
        both_until = min(self._ran_until([self.control]), candidates_until)
        for name, days in RECENT_SCOPES.items():
            scopes[name] = experiment.spans_of_states(_PUBLIC_STATES, max(since, both_until - days * DAY))
        scopes[LATEST_SCOPE] = experiment.spans_of_states(_PUBLIC_STATES, max(since, candidates_until - DAY))
        return scopes

    def _ran_until(self, variations: Collection[str]) -> Instant:
        """Return when these variations last had a call.

        Recent traffic ends then, so harm stays visible after a rollback.
        """
        traffic = self.experiment.traffic
        is_in_experiment = self.experiment.span.contains(traffic.first)
        used = traffic.extent(is_in_experiment & traffic.variation.where(variations.__contains__))
        return used.until if used else 0
