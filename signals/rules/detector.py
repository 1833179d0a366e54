"""What the detectors of all kinds of rollback rules have in common. Pure.

A detector evaluates one rule of a flag file on any events: those of the last hours in workers, and the history of a
lake in `evidence backtest`.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from signals.signal import TARGET_IS_HEALTHIER, Action, Evidence, RuleKind, Scope, Signal, signal_id
from signals.statistics.windows import STEP
from sinks.formats.arrays import Booleans, Integers, times
from unit_metrics.unit_values.observations import NEVER, Floats, Observations
from unit_metrics.unit_values.observing import BASIC_COLUMNS

Numbers = dict[str, float]
"""The evidence of a signal; NaN for what is not known."""

WAITED: Final = "waited_minutes"
"""Among the numbers of a signal: how long after their entry units counted, if not at once."""

_COUNTS: Final = frozenset({"units", "control_units", "target_units", "affected", "other_models"})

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
    restarts: Mapping[Scope, int] = MappingProxyType({})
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
        restart = self.restarts.get(scope, 0)
        return SavedState(restart) if restart > state.through else state

    def ends(self, step: int = STEP) -> Integers:
        """Return the ends of the windows."""
        return np.arange(self.since // step + 1, self.until // step + 1) * step

    def scale_up(self, numbers: Numbers) -> Numbers:
        """Return the numbers of a sample as estimates for all units."""
        if self.one_in == 1:
            return numbers
        counts = {name: numbers[name] * self.one_in for name in numbers.keys() & _COUNTS}
        return numbers | counts | {"one_in": self.one_in}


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
    fires: Booleans
    units: Floats
    curve: Floats
    """What the detector's `scale` describes; NaN with too few units."""
    describe: Callable[[int], Numbers]
    """Returns the evidence of the window with this number."""
    is_over: Callable[[Signal], Booleans]
    """Returns in which windows the harm of a signal is over."""
    segment: str | None = None
    state: SavedState | None = None
    """What is settled after the last window."""

    @property
    def scope(self) -> Scope:
        return self.detector.scope(self.variation, self.segment)

    def signal(self, window: int) -> Signal:
        """Return the signal that the rule raises if it fires in the window with this number."""
        since, until = int(self.since[window]), int(self.until[window])
        numbers = {name: value for name, value in self.describe(window).items() if math.isfinite(value)}
        return self.detector.signal(self.variation, since, until, numbers, self.segment)


@dataclass(frozen=True)
class Detector(ABC, Generic[Rule]):
    """Evaluates one rule of a flag file. Each kind of rule has a subclass."""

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
    @abstractmethod
    def columns(self) -> set[str]:
        """The columns of events that it needs, beside `BASIC_COLUMNS`."""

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
        """Return what the rule needs of the events of its flag, or of rows of `unit_events`."""

    @abstractmethod
    def watch(self, seen: Observations, time_range: TimeRange) -> Iterator[Watch]:
        """Yield what the rule sees of each variation, or of the whole flag."""

    @abstractmethod
    def summary(self, signal: Signal) -> str:
        """Say in one sentence what happened."""

    @abstractmethod
    def scale(self) -> Scale:
        """Return how a backtest shows what the rule measures."""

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
        contract = self.contract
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
            action=self._advise(variation, segment, numbers),
        )
        return signal.model_copy(update={"summary": self.summary(signal)})

    def _advise(self, variation: str | None, segment: str | None, numbers: Mapping[str, float]) -> Action:
        """Return the flag file's action, unless a rollback would not help."""
        experiment, rollback = self.contract.experiment, self.contract.flag.rollback
        action = (experiment and experiment.rollback_action) or Action()
        immediate = action.immediate
        if rollback and variation == rollback.default_variation:
            immediate = f"switch the feature off: {variation}, where a rollback leads, does harm itself"
        elif numbers.get(TARGET_IS_HEALTHIER) == 0:
            immediate = "look for a shared cause, such as a provider: a rollback would not help"

        scoped = f"{action.scoped} ({segment})" if action.scoped and segment else action.scoped
        return Action(immediate=immediate, scoped=scoped, aftercare=action.aftercare)


def columns_of_all(detectors: Iterable[Detector[Any]]) -> frozenset[str]:
    return BASIC_COLUMNS.union(*(detector.columns for detector in detectors))


def wait_of(signal: Signal) -> int:
    """Return how long after their entry the units of a signal counted, in µs."""
    return round(signal.evidence.numbers.get(WAITED, 0) * MINUTE)


def waited(length: int) -> Numbers:
    """Return the number that says so if units counted only some µs after their entry."""
    return {WAITED: length / MINUTE} if length else {}


def published_at(events: pa.Table) -> Integers:
    """Return when each event was published, or happened if that is later or the only time that is known, in µs."""
    return np.maximum(times(pc.coalesce(events["record_time"], events["event_time"])), times(events["event_time"]))
