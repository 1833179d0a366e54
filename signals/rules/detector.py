"""What the detectors of all kinds of rollback rules have in common. Pure.

A detector judges one rule of a flag file on any stretch of events. Workers judge the last hours with it, and
`evidence backtest` the history of a lake; the same events give the same answer.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, ClassVar, Final, Generic, Literal, NamedTuple, Self, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import Kind
from contracts.durations import MINUTE
from contracts.flag_files import RollbackRule
from contracts.flags import Contract
from contracts.times import format_time
from signals.signal import TARGET_IS_HEALTHIER, Action, Evidence, RuleKind, Scope, Signal, signal_id
from signals.statistics.windows import NEVER, STEP
from sinks.formats.arrays import Booleans, Integers, times
from sinks.query.sql_text import literal
from sinks.unit_values.observations import Floats, Observations, together
from sinks.unit_values.observing import observe_rows

WATCHED: Final = [
    *("kind", "event_time", "record_time", "unit_id", "variation", "event", "model_route", "contract_version"),
    *("fallback_used", "failed", "cancelled", "values", "guardrail", "severity", "confirmed", "segments"),
    *("attributes", "event_id", "checksum", "trace_id", "assignment_unit"),
    *("prompt_version", "retrieval_profile", "settings"),
]
"""The columns of events that detectors read, as in `contracts.columns.EVENT`."""

WAITED: Final = "waited_minutes"
"""Among the numbers of a signal: how long after their entry units counted, if not at once."""

LEAST_UNITS: Final = 100
"""In a sample, before it shows how many units a rule has."""


Rule = TypeVar("Rule", bound=RollbackRule)


class SavedState(NamedTuple):
    """What a rule that compares with control knows of the units that entered before a time."""

    through: int
    """µs."""
    wealth: list[list[float]] | None = None
    """As in `signals.statistics.e_detector`; None if the rule begins at that time."""


class TimeRange(NamedTuple):
    """The windows that end after `since` and not after `until`; times are µs."""

    since: int
    until: int
    after: Mapping[Scope, int] = MappingProxyType({})
    """When the last signal of a scope has ended: what happened before counts as harmless."""
    one_in: int = 1
    """Of how many units one was seen, chosen at random."""
    states: Mapping[Scope, SavedState] = MappingProxyType({})
    known_until: int = NEVER
    """Up to when the tables of the rule's metric are complete."""
    most_looks: int = 600
    """Of a comparison with control. In a longer range, it takes only every second look, or every third."""

    def state_of(self, scope: Scope) -> SavedState:
        """Return what earlier units have shown. A scope starts over when its signal has ended."""
        state = self.states.get(scope, SavedState(0))
        restart = self.after.get(scope, 0)
        return SavedState(restart) if restart > state.through else state

    def ends(self, step: int = STEP) -> Integers:
        """Return the ends of the windows."""
        return np.arange(self.since // step + 1, self.until // step + 1) * step


class Scale(NamedTuple):
    """How a backtest shows what a rule measures."""

    title: str
    measure: Literal["events", "minutes", "share", "mean", "points", "loss", "relative"]
    """The last three are differences to control: of shares, in the metric's own unit, and as a share of control."""
    limit: float
    """What was measured may not exceed it, or not fall below it."""
    window: int = 0
    """µs."""
    units: int = 0
    """Units of a variation without which the rule cannot fire."""
    bounds: Sequence[float] = ()
    """Other bounds for the rule, the strictest first."""
    worse: Literal["above", "below"] = "above"


@dataclass(frozen=True, slots=True)
class Watch:
    """What a rule sees of a variation, or of the whole flag: an entry for each window, in the order of their ends."""

    detector: "Detector[Any]"
    variation: str | None
    since: Integers
    """Where the numbers of each window begin, in µs."""
    until: Integers
    """Where each window ends, in µs; it excludes its end."""
    closeness: Floats
    """How close the rule comes to firing, from 0; it fires at 1 or more."""
    numbers: Mapping[str, Floats]
    """What was counted, for the evidence of a signal; NaN where it is not known."""
    is_over: Callable[[Signal], Booleans]
    """Returns in which windows the harm of a signal is over."""
    segment: str | None = None
    curve: Floats | None = None
    """What a chart shows, if that is none of the numbers."""
    describe: Callable[[int, int], Mapping[str, float]] | None = None
    """Returns further numbers of the window with this start and end, which only a signal needs."""
    state: SavedState | None = None
    """What is settled after the last window."""

    @property
    def scope(self) -> Scope:
        return self.detector.scope(self.variation, self.segment)

    def first(self, which: Booleans, after: int | None) -> int | None:
        """Return the number of the first of these windows that ends after a time, in µs."""
        found = np.flatnonzero(which & (self.until > after) if after is not None else which)
        return int(found[0]) if len(found) else None

    def signal(self, window: int) -> Signal:
        """Return the signal that the rule raises if it fires in the window with this number."""
        since, until = int(self.since[window]), int(self.until[window])
        numbers = {name: float(values[window]) for name, values in self.numbers.items()}
        if self.describe:
            numbers |= self.describe(since, until)
        numbers = {name: value for name, value in numbers.items() if math.isfinite(value)}
        return self.detector.signal(self.variation, since, until, numbers, self.segment)


@dataclass(frozen=True)
class Detector(ABC, Generic[Rule]):
    """Judges one rule of a flag file. Each kind of rule has a subclass, which is all that there is to know about it."""

    contract: Contract
    name: str
    """Of the rule."""
    rule: Rule
    other_tests: frozenset[str] = field(default=frozenset(), compare=False)
    """The versions of the flag file that tested something else."""

    kind: ClassVar[RuleKind]
    reads_tables: ClassVar[bool] = False
    """Whether it needs the events of closed windows too, and those without a flag."""

    @property
    def reads(self) -> Kind | None:
        """The kind of events that its signals are about, if it is one."""
        return None

    @property
    def bound_field(self) -> str:
        """The field of the rule with its bound; empty if it has none."""
        return ""

    @property
    def bound(self) -> float | None:
        """The bound of the rule for a rate or a metric."""
        return getattr(self.rule, self.bound_field, None)

    def with_rule(self, **fields: float) -> Self:
        """Return a detector of the rule with other values in these fields."""
        rule: Any = self.rule.model_copy(update=fields)
        return replace(self, rule=rule)

    @property
    def columns(self) -> set[str]:
        """Those of `WATCHED` that it needs."""
        return {
            "kind",
            "event_time",
            "record_time",
            "unit_id",
            "variation",
            "values",
            "guardrail",
            "severity",
            "confirmed",
        }

    def number_of(self, variation: str | None) -> int:
        """Return the number of a variation in observations."""
        return sorted(self.contract.variations).index(str(variation))

    def shrink(self, seen: Observations, now: int) -> Observations:  # noqa: ARG002
        """Return the events without those that matter least, when there are too many."""
        return seen

    def scope(self, variation: str | None, segment: str | None = None) -> Scope:
        return Scope(self.contract.flag_key, self.name, variation, segment)

    @property
    @abstractmethod
    def reach(self) -> int:
        """How long before the end of a window the events begin that the rule needs, in µs."""

    @abstractmethod
    def observe(self, events: pa.Table) -> Observations:
        """Return what the rule needs of the events of its flag; the columns are `WATCHED`."""

    def observe_without_flag(self, events: pa.Table) -> Observations:  # noqa: ARG002
        """Return what the rule needs of rows of `unit_events`."""
        return together([])

    @abstractmethod
    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        """Yield what the rule sees of each variation, or of the whole flag."""

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:  # noqa: ARG002
        """Yield why the rule cannot work with the traffic of its flag, of which this is a sample with so many units."""
        yield from ()

    @abstractmethod
    def summary(self, signal: Signal) -> str:
        """Say in one sentence what happened."""

    @abstractmethod
    def scale(self) -> Scale:
        """Return how a backtest shows what the rule measures."""

    def measured(self, watch: Watch) -> Floats:
        """Return in each window what `scale` describes."""
        return watch.numbers[self.scale().measure] if watch.curve is None else watch.curve

    @abstractmethod
    def query(self, signal: Signal) -> str:
        """Return a query that counts what the rule has counted."""

    def affected(self, signal: Signal) -> tuple[str, str] | None:  # noqa: ARG002
        """Return the start of a query that defines `units`, and their harm; None if a signal is not about some."""
        return None

    def signal(
        self, variation: str | None, since: int, until: int, numbers: Mapping[str, float], segment: str | None = None
    ) -> Signal:
        """Return the signal of the rule that fired at `until` on these numbers; times are µs."""
        contract, rollback = self.contract, self.contract.flag.rollback
        action = (contract.experiment and contract.experiment.rollback_action) or Action()
        immediate, scoped = action.immediate, action.scoped
        if rollback and variation == rollback.default_variation:
            immediate = f"switch the feature off: {variation}, where a rollback leads, does harm itself"
        elif numbers.get(TARGET_IS_HEALTHIER) == 0:
            immediate = "look for a shared cause, such as a provider: a rollback would not help"
        if scoped and segment:
            scoped = f"{scoped} ({segment})"
        signal = Signal(
            id=signal_id(self.scope(variation, segment), until),
            flag_key=contract.flag_key,
            experiment_key=contract.experiment_key,
            rule=self.name,
            kind=self.kind,
            variation=variation,
            segment=segment,
            time=until,
            severity="warning" if self.kind == "telemetry_missing" else "severe",
            summary="",
            evidence=Evidence(
                since=since,
                until=until,
                numbers={name: float(f"{value:.6g}") for name, value in numbers.items()},
                bound=self.bound,
            ),
            action=Action(immediate=immediate, scoped=scoped, aftercare=action.aftercare),
        )
        return signal.model_copy(update={"summary": self.summary(signal)})

    def episodes(
        self,
        seen: Observations,
        stretch: TimeRange,
        known: Mapping[Scope, Signal],
        settled: dict[Scope, SavedState] | None = None,
    ) -> Iterator[Signal]:
        """Yield each signal when it is raised, and once more when it has ended.

        `known` has the last signal of each scope. While one is open, its scope has no other. Once it has ended, what
        was harmful before does not raise the next one, so the rule is judged again for this scope. `settled`
        receives the states from which a later time range can go on.
        """
        newest, ended = dict(known), None
        while ended is None or ended:
            after = {scope: signal.ended for scope, signal in newest.items() if signal.ended is not None}
            again, ended = ended, set[Scope]()
            for watch in self.watch(seen, stretch._replace(after=after)):
                if again is not None and watch.scope not in again:
                    continue
                if settled is not None and watch.state:
                    settled[watch.scope] = watch.state
                signal = newest.get(watch.scope)
                if signal is None or signal.ended is not None:
                    begins = watch.first(watch.closeness >= 1, signal.ended if signal else None)
                    if begins is None:
                        continue
                    signal = newest[watch.scope] = watch.signal(begins)
                    yield signal
                ends = watch.first(watch.is_over(signal), signal.time)
                if ends is not None:
                    signal = newest[watch.scope] = signal.model_copy(update={"ended": int(watch.until[ends])})
                    yield signal
                    ended.add(watch.scope)

    def as_observations(
        self, events: pa.Table, value: Floats | None = None, time: Integers | None = None
    ) -> Observations:
        """Return events with these values, or 1, and times, without those whose variation the flag file lacks."""
        seen = observe_rows(self.contract, events)
        seen.value = np.ones(len(events)) if value is None else value
        if time is not None:
            seen.time = time
        return seen.at(seen.variation >= 0)


def waited(length: int) -> dict[str, float]:
    """Return the number that says so if units counted only some µs after their entry."""
    return {WAITED: length / MINUTE} if length else {}


def published_at(events: pa.Table) -> Integers:
    """Return when each event was published, or happened if that is later or the only time that is known, in µs."""
    return np.maximum(times(pc.coalesce(events["record_time"], events["event_time"])), times(events["event_time"]))


def events_of(signal: Signal, which: str, before: int = 0, after: int = 0) -> str:
    """Return the condition for the events of the signal's window, with so many µs before and after it, in SQL."""
    return f"flag_key = {literal(signal.flag_key)} AND {which}\n    AND {during(signal, before, after)}"


def during(signal: Signal, before: int = 0, after: int = 0) -> str:
    """Return the condition for the time of the signal's window, with so many µs before and after it, in SQL."""
    since, until = signal.evidence.since - before, signal.evidence.until + after
    return f"event_time >= '{format_time(since)}' AND event_time < '{format_time(until)}'"


def by_variation(units: str, value: str) -> str:
    """Return a query for the number of units in each variation, and a value; `units` is the start that defines them."""
    columns = f"variation, count(DISTINCT unit_id) AS units, {value}"
    return f"{units}\nSELECT {columns}\nFROM units GROUP BY variation ORDER BY variation"
