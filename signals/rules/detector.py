"""The base class of all detectors, with their inputs and results. Pure.

A detector evaluates one rule of a flag file. Workers give it the events of the last hours, and `evidence backtest`
gives it the history of a lake.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, ClassVar, Final, Literal, NamedTuple, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import MINUTE, Duration, Instant
from contracts.flag_files.fields import RollbackRule
from contracts.flags import Contract
from contracts.wire.columns import Kind
from signals.rules.queries import signal_window_sql
from signals.signal import TARGET_IS_HEALTHIER, Action, Evidence, RuleKind, Signal, SignalScope, signal_id
from signals.statistics.closures import Closures
from signals.statistics.usual import RouteBaseline
from signals.statistics.windows import STEP
from signals.statistics.young_failures import without_young_failures
from signals.unit_values.observations import EventArrays, Observations, concatenate
from signals.unit_values.observing import BASIC_COLUMNS
from signals.unit_values.requests import REQUEST_COLUMNS, observe_calls, requests_sql, requests_under_way
from sinks.formats.arrays import Booleans, Integers, to_microseconds
from sinks.sql_text import literal
from unit_metrics.kernel.arrays import NEVER, Floats
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.call_outcomes import MAX_DURATION
from unit_metrics.kernel.eligibility import exclusion_columns
from unit_metrics.kernel.requests import Requests
from unit_metrics.kernel.spans import TimeSpan

SignalNumbers = dict[str, float]
"""The measurements behind a signal, by name; NaN if unknown."""

WAITED_MINUTES: Final = "waited_minutes"
"""A key of a signal's numbers: how long after their entry units were counted. Absent if they counted at once."""

_OWN_COUNTS: Final = frozenset({"units", "affected", "other_models", "incident_units"})
_CONTROL_COUNTS: Final = frozenset({"control_units", "incident_control_units"})

MAX_LOOKS: Final = 600

Measure = Literal["events", "minutes", "share", "mean", "points", "loss", "relative"]


class SavedState(NamedTuple):
    """The evidence that a comparison with control has accumulated from the units that entered before `through`."""

    through: Instant
    """An event time."""
    wealth: list[list[float]] | None = None
    """The evidence so far, as `e_detector.log_wealth` returns it; None if the test starts at `through`."""


class TimeRange(NamedTuple):
    """The sliding windows to evaluate: all that end after `since`, up to and including `until`."""

    since: Instant
    until: Instant
    restarts: Mapping[SignalScope, int] = MappingProxyType({})
    """When each scope started over, after a signal or a rollback. Earlier events count as harmless."""
    one_in: int | Sequence[int] = 1
    """The sampling factor of all variations, or of each: 4 means that a random quarter of the units was observed."""
    states: Mapping[SignalScope, SavedState] = MappingProxyType({})
    known_until: Instant = NEVER
    """Up to when the tables of the rule's metric are complete."""
    max_looks: int = MAX_LOOKS
    """The limit on the looks of a comparison with control. In a longer range, only every n-th look is taken."""
    known_since: Instant = 0
    """From when on the events were read, if these are only the newest minutes."""
    baselines: Mapping[str, RouteBaseline] = MappingProxyType({})
    """The stored past of each variation."""
    open_scopes: Collection[SignalScope] = ()
    """The scopes that have an open signal."""
    closures: Closures = Closures()
    """When the flag had no events, for a rule on missing telemetry."""
    whole: TimeSpan | None = None
    """The span of the backtest that this range is a part of. `max_looks` applies to that span."""
    results: dict[object, Any] | None = None
    """See `once`."""

    @classmethod
    def before(cls, now: Instant, signals: Mapping[SignalScope, Signal]) -> Self:
        """Return the first sliding window that ends after `now`, given each scope's last signal."""
        open_scopes = [scope for scope, signal in signals.items() if signal.ended is None]
        return cls(now, now + STEP, restarts_after(signals), open_scopes=open_scopes)

    def factor(self, variation: int = 0) -> int:
        """Return the sampling factor of a variation."""
        return self.one_in if isinstance(self.one_in, int) else self.one_in[variation]

    def state_of(self, scope: SignalScope) -> SavedState:
        """Return the saved evidence of a scope. A scope starts over after a signal or a rollback."""
        state = self.states.get(scope, SavedState(0))
        restart = self.restarts.get(scope, 0)
        return SavedState(restart) if restart > state.through else state

    def window_ends(self, step: Duration = STEP) -> Integers:
        """Return the ends of the sliding windows."""
        return np.arange(self.since // step + 1, self.until // step + 1) * step

    def looks(self, interval: Duration) -> Integers:
        """Return the times at which to compare with control. The newest look is always taken."""
        times = TimeRange(*self.whole or (self.since, self.until)).window_ends(interval)
        stride = max(math.ceil(len(times) / self.max_looks), 1)
        times = times[(len(times) - 1) % stride :: stride]
        return times[(times > self.since) & (times <= self.until)]

    def once[Result](self, key: object, compute: Callable[[], Result]) -> Result:
        """Return a result that a backtest computes only once for all thresholds that it tries on the same events."""
        results: dict[object, Result] = {} if self.results is None else self.results
        if key not in results:
            results[key] = compute()
        return results[key]

    def scale_up(self, numbers: SignalNumbers, variation: int = 0, control: int = 0) -> SignalNumbers:
        """Scale the counts that were measured on a sample of the units up to estimates for all units."""
        scaled = dict(numbers)
        for names, factor in ((_OWN_COUNTS, self.factor(variation)), (_CONTROL_COUNTS, self.factor(control))):
            scaled |= {name: numbers[name] * factor for name in numbers.keys() & names}
        return scaled | {"one_in": self.factor(variation)} if self.factor(variation) > 1 else scaled

    def earlier(self, length: Duration) -> Self:
        """Return the range that ends `length` earlier."""
        return self._replace(since=self.since - length, until=self.until - length, results=None)


class ChartScale(NamedTuple):
    """How a backtest shows what a rule measures."""

    title: str
    measure: Measure
    """`points`, `loss` and `relative` are differences from control: of shares, absolute, and relative to control."""
    limit: float
    """The threshold; `worse` says which side of it is harmful."""
    window: Duration = 0
    """The length of the rule's window."""
    units: int = 0
    """The minimum units per variation for the rule to fire."""
    bounds: Sequence[float] = ()
    """Alternative thresholds for the backtest to try, strictest first."""
    worse: Literal["above", "below"] = "above"


@dataclass(frozen=True, slots=True)
class RuleSeries:
    """A rule's results for a variation or the whole flag, as arrays with one entry per window, in time order."""

    detector: Detector[Any]
    variation: str | None
    since: Integers
    """The start of the time span that each window's numbers cover, in µs."""
    until: Integers
    """The exclusive end of each sliding window, in µs."""
    fires: Booleans
    """Where the rule fires. Only the first such window matters, so later windows may be false."""
    units: Floats
    curve: Floats
    """The measured value, as described by the detector's `scale`; NaN with too few units."""
    describe: Callable[[int], SignalNumbers]
    """Takes the index of a sliding window, and returns the measurements for a signal in that window."""
    is_over: Callable[[Signal], Booleans]
    """Takes a signal, and returns for each sliding window whether the signal's harm is over."""
    segment: str | None = None
    state: SavedState | None = None
    """The state from which a later evaluation can continue."""
    last_pause: Callable[[int], int] = lambda _window: 0
    """Takes the index of a sliding window, and returns when the variation was last paused before it; 0 if never."""
    successor: Callable[[Signal], Signal | None] = lambda _signal: None
    """Takes a signal that caused no rollback, and returns the signal that replaces it once a rollback would help."""
    by_interval: Callable[[Integers], Floats] | None = None
    """Takes the edges of equal intervals, and returns the value in each; None if only a whole window has a value."""
    remark: str = ""
    """Continues a signal's summary with what numbers cannot say."""

    @property
    def scope(self) -> SignalScope:
        return self.detector.scope(self.variation, self.segment)

    def signal(self, window: int) -> Signal:
        """Return the signal that the rule raises if it fires in the sliding window with this number."""
        since = int(self.since[window])
        until = int(self.until[window])
        signal = self.detector.signal(self.variation, since, until, self.describe(window), self.segment)
        return signal.model_copy(update={"summary": f"{signal.summary}; {self.remark}"}) if self.remark else signal


@dataclass(frozen=True)
class Detector[Rule: RollbackRule](ABC):
    """Evaluates one rule of a flag file. Each kind of rule has a subclass."""

    contract: Contract
    name: str
    """The rule's name in the flag file."""
    rule: Rule
    other_tests: frozenset[str] = field(default=frozenset(), compare=False)
    """The versions of the flag file that belong to a different test, for example because they had other routes."""

    kind: ClassVar[RuleKind]
    reads_tables: ClassVar[bool] = False
    """Whether the detector also needs the events of closed windows, and events without a flag."""
    samples_by_variation: ClassVar[bool] = False
    """Whether a busy variation can be sampled more thinly than the others."""

    @property
    def key(self) -> str:
        """Tells the detectors of a flag apart. It is the rule's name, unless a rule has several detectors."""
        return self.name

    @property
    def full_name(self) -> str:
        return f"the rule {self.key} of {self.contract.flag_key}"

    @property
    def reads(self) -> Kind | None:
        """The kind of event that its signals are about; None if they concern several kinds."""
        return None

    @property
    def longest_wait(self) -> Duration:
        """How long the rule may wait for a unit's later events, which could undo the harm."""
        return 0

    @property
    def keeps_unit_ids(self) -> bool:
        """Whether each observation has the unit of its event, so that events can be sampled before `observe`."""
        return True

    @property
    def outcomes_key(self) -> object:
        """Detectors of a flag that have the same key observe outcomes alike, and so share their observations."""
        return self

    @property
    def bound_field(self) -> str:
        """The name of the rule's field that holds its threshold; empty if the rule has no threshold."""
        return ""

    @property
    def bound(self) -> float | None:
        """The rule's threshold for a rate or a metric."""
        return getattr(self.rule, self.bound_field, None)

    def split_by_threshold(self) -> list[Self]:
        """Return a detector for each threshold of the rule. The rule fires if any of them does."""
        return [self]

    def explaining(self, signal: Signal) -> Detector[Any]:  # noqa: ARG002
        """Return the detector that explains one of this rule's signals."""
        return self

    def with_rule(self, **fields: float) -> Self:
        """Return a detector of the rule with other values in these fields."""
        rule: Any = self.rule.model_copy(update=fields)
        return replace(self, rule=rule)

    @property
    @abstractmethod
    def columns(self) -> set[str]:
        """The event columns that the detector needs, in addition to `BASIC_COLUMNS`."""

    def variation_number(self, variation: str | None) -> int:
        """Return the index that stands for a variation in `EventArrays.variation`."""
        return sorted(self.contract.variations).index(str(variation))

    def idle_variations(self, observations: Observations, time_range: TimeRange) -> set[str]:
        """Return the retired variations without events and open signals. An old flag has too many to watch them all."""
        retired = {*self.contract.flag.retired} - {scope.variation for scope in time_range.open_scopes}
        if not retired or not len(observations):
            return retired
        with_events = {*np.unique(observations.variation).tolist()}
        return retired - {name for number, name in enumerate(sorted(self.contract.variations)) if number in with_events}

    @property
    def reads_unit_events(self) -> bool:
        """Whether the rule observes events without a flag."""
        return self.reads_tables

    def shrink(self, parts: list[Observations], now: Instant) -> list[Observations]:  # noqa: ARG002
        """Drop the least important observations. Called when there are too many to keep in memory."""
        return parts

    def restart_times(self, time_range: TimeRange) -> Integers:
        """Return for each variation the time before which its harm no longer counts, in µs."""
        return np.array([time_range.restarts.get(self.scope(name), 0) for name in sorted(self.contract.variations)])

    def scope(self, variation: str | None, segment: str | None = None) -> SignalScope:
        return SignalScope(self.contract.flag_key, self.name, variation, segment)

    @property
    @abstractmethod
    def lookback(self) -> Duration:
        """How far before the end of a sliding window the rule needs events."""

    @abstractmethod
    def observe(self, events: pa.Table) -> Observations:
        """Extract the rule's observations from events of its flag, or from rows of `unit_events`."""

    def observe_nothing(self) -> Observations:
        """Return the observations of no events."""
        return EventArrays.empty()

    def settle(self, observations: Observations, time_range: TimeRange) -> Observations:  # noqa: ARG002
        """Return the observations without the newest ones that would mislead, as long as others have yet to arrive."""
        return observations

    @abstractmethod
    def watch(self, observations: Observations, time_range: TimeRange) -> Iterator[RuleSeries]:
        """Evaluate the rule, and yield a series for each variation, or for the whole flag."""

    @abstractmethod
    def summary(self, signal: Signal) -> str:
        """Say in one sentence what happened."""

    @abstractmethod
    def scale(self) -> ChartScale:
        """Return how a backtest shows what the rule measures."""

    @abstractmethod
    def query(self, signal: Signal) -> str:
        """Return an SQL query that reproduces the numbers of a signal."""

    def harm_sql(self, signal: Signal) -> tuple[str, str] | None:  # noqa: ARG002
        """Return SQL that defines `units`, and an expression for a unit's harm; None if the rule has no such units."""
        return None

    def signal(
        self,
        variation: str | None,
        since: Instant,
        until: Instant,
        numbers: Mapping[str, float],
        segment: str | None = None,
    ) -> Signal:
        """Return the signal of the rule that fired at `until` on these numbers."""
        contract = self.contract
        scope = self.scope(variation, segment)
        signal = Signal(
            id=signal_id(scope, until),
            flag_key=contract.flag_key,
            experiment_key=contract.experiment_key,
            owner=contract.owner,
            rule=self.name,
            kind=self.kind,
            variation=variation,
            segment=scope.segment,
            unusual=scope.unusual,
            time=until,
            severity="severe",
            summary="",
            evidence=Evidence(
                since=since,
                until=until,
                numbers={name: float(f"{value:.6g}") for name, value in numbers.items() if math.isfinite(value)},
                bound=self.bound,
            ),
            action=self._recommend_action(variation, segment, numbers),
        )
        if advice := self.warning_advice(signal):
            signal = signal.model_copy(update={"severity": "warning", "action": advice})
        return signal.model_copy(update={"summary": self.summary(signal)})

    def warning_advice(self, signal: Signal) -> Action | None:  # noqa: ARG002
        """Return what to do about a signal that only warns; None if the signal asks for a rollback."""
        return None

    def _recommend_action(self, variation: str | None, segment: str | None, numbers: Mapping[str, float]) -> Action:
        """Return the flag file's action, unless a rollback would not help."""
        experiment = self.contract.experiment
        rollback = self.contract.flag.rollback
        action = (experiment and experiment.rollback_action) or Action()
        immediate = action.immediate
        if (rollback or self.contract.flag.retired) and variation == self.contract.rollback_target:
            immediate = f"switch the feature off: the rollback target, {variation}, is itself harmful"
        elif numbers.get(TARGET_IS_HEALTHIER) == 0:
            immediate = "look for a shared cause, such as a provider: a rollback would not help"

        scoped = f"{action.scoped} ({segment})" if action.scoped and segment else action.scoped
        return Action(immediate=immediate, scoped=scoped, aftercare=action.aftercare)


class OutageDetector[Rule: RollbackRule](Detector[Rule]):
    """A rule on single requests, which can fire within a minute. Workers evaluate it early if they suspect harm."""

    observes: ClassVar[Sequence[Kind]] = ("exposure", "outcome")
    reads = "exposure"
    reads_unit_events = True
    columns = REQUEST_COLUMNS

    @property
    def call_event(self) -> str:
        return self.contract.call_event

    @property
    def outcomes_key(self) -> object:
        return self.contract, self.call_event

    def shrink(self, parts: list[CallEvents], now: Instant) -> list[CallEvents]:  # noqa: ARG002
        return [concatenate(parts).without_foreign_bills()]

    def observe(self, events: pa.Table) -> CallEvents:
        return observe_calls(self.contract, events, self.call_event)

    def observe_nothing(self) -> CallEvents:
        return CallEvents.empty(self.contract)

    def settle(self, observations: CallEvents, time_range: TimeRange) -> CallEvents:
        return without_young_failures(observations, time_range.factor)

    def requests(self, observations: CallEvents, since: Instant, *, needs_outcomes: bool = True) -> Requests:
        return requests_under_way(observations, since, needs_outcomes=needs_outcomes)

    def units_sql(self, signal: Signal, value: str, rest: str = "", only: str = "") -> str:
        """Return SQL that defines `units` from the requests in a signal's window.

        `rest` continues the WHERE clause that selects requests, and `only` the one that selects events.
        """
        events = f"flag_key = {literal(signal.flag_key)} AND kind <> 'guardrail'{only}"
        times = signal_window_sql(signal, before=self.lookback, after=MAX_DURATION)
        units = f"SELECT variation, unit_id, {value} AS value\n  FROM requests\n  WHERE {signal_window_sql(signal)}"  # noqa: S608 - our own expressions
        return f"{requests_sql(self.contract, events, times, self.call_event)}, units AS (\n  {units} {rest}\n)"

    @abstractmethod
    def find_suspects(
        self, sample: Observations, now: Instant, signals: Mapping[SignalScope, Signal]
    ) -> list[SignalScope]:
        """Return the scopes for which a sample of the units suggests a new signal. `signals` has each scope's last."""


def columns_of_all(detectors: Iterable[Detector[Any]]) -> frozenset[str]:
    return BASIC_COLUMNS.union(*(detector.columns | exclusion_columns(detector.contract) for detector in detectors))


def restarts_after(signals: Mapping[SignalScope, Signal]) -> dict[SignalScope, int]:
    """Return when the signals that have ended did so."""
    return {scope: signal.ended for scope, signal in signals.items() if signal.ended is not None}


def first_confirmed(is_suspect: Booleans, confirm: Callable[[int], object]) -> Booleans:
    """Return a mask of the first sliding window that passes a quick test, and then the slower test `confirm`."""
    first = next(filter(confirm, np.flatnonzero(is_suspect).tolist()), -1)
    return np.asarray(np.arange(len(is_suspect)) == first)


def wait_of(signal: Signal) -> Duration:
    """Return how long the rule waited after a unit's entry before counting the unit."""
    return round(signal.evidence.numbers.get(WAITED_MINUTES, 0) * MINUTE)


def wait_as_numbers(length: Duration) -> SignalNumbers:
    """Return the `WAITED_MINUTES` item of a signal's measurements, for a wait of `length`; empty for no wait."""
    return {WAITED_MINUTES: length / MINUTE} if length else {}


def published_at(events: pa.Table) -> Integers:
    """Return the later of each event's record time and event time, in µs. The record time may be missing."""
    if "record_time" not in events.column_names:  # as in the files of closed windows
        return to_microseconds(events["event_time"])
    return np.maximum(
        to_microseconds(pc.coalesce(events["record_time"], events["event_time"])), to_microseconds(events["event_time"])
    )
