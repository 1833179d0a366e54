"""Detects exposures or outcomes that stop arriving: rules such as `{for: 10m}`. Pure."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, MINUTE, Duration, Instant
from contracts.flag_files.fields import State, TelemetryRule
from contracts.text.formatting import count_of, duration
from signals.rules.detector import ChartScale, Detector, RuleSeries, SignalNumbers, TimeRange, published_at
from signals.rules.queries import signal_window_sql
from signals.signal import Action, Signal
from signals.statistics.closures import TOLERANCE, Closures, UsualClosure, extend_closures, usual_closures
from signals.statistics.silence import RESUMED_SHARE, SPANS_NEEDED, SilenceSeries, StepCounts, find_silence
from signals.statistics.windows import STEP
from signals.unit_values.observations import EventArrays
from signals.unit_values.observing import observe_rows
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_run_start
from sinks.responder_presence import WatchedVariation
from sinks.sql_text import literal
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS, has_stopped, is_negligible
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.event_rows import UNIT_HASH_COUNT

_KINDS: Final = ("exposures", "outcomes")
"""The kinds of event that keep arriving while a flag is in use. An observation's label is an index of this tuple."""

_MAX_SILENCE: Final = DAY
"""After this many µs, a silence signal ends in any case, because the flag is evidently unused."""

_SERVED: Final = "is_served"
"""A key of the numbers of a signal that rests on the responder's knowledge of the split."""

_UNUSED_STATES: Final[frozenset[State | None]] = frozenset({"offline", "cleanup"})
"""States in which no telemetry is expected."""

_BOUNDS: Final = [minutes * MINUTE for minutes in (1, 2, 3, 5, 10, 15, 20, 30, 45, 60, 90, 120, 180, 360, 720, 1440)]

_QUERY: Final = """\
SELECT date_trunc('minute', event_time) AS minute, variation, kind, count(*) AS events
FROM all_events
WHERE flag_key = {flag} AND kind <> 'guardrail'
    AND {window}
GROUP BY ALL ORDER BY ALL"""


class MissingTelemetryDetector(Detector[TelemetryRule]):
    """Fires if the whole flag stops sending events, or if one variation stops while the others continue.

    A service that closes at the same time each day or week raises a signal only if it does not open as usual.
    """

    kind = "telemetry_missing"
    bound_field = "for_"
    bound = None  # signals store no threshold, because it equals the length of their window

    @property
    def columns(self) -> set[str]:
        return {"record_time"}

    @property
    def lookback(self) -> Duration:
        return SPANS_NEEDED * (self.rule.for_ + STEP)

    def observe(self, events: pa.Table) -> EventArrays:
        """Return exposures and outcomes. The value is how long after the event each was published."""
        kind = DictionaryColumn.encode(events["kind"])
        observations = observe_rows(self.contract, events)
        observations.value = (published_at(events) - observations.time).astype(float)
        observations.label[:] = kind.where("outcome".__eq__)
        return observations.at((observations.variation >= 0) & ~kind.where("guardrail".__eq__))

    def extend_closures(self, known: Closures, observations: EventArrays, time_range: TimeRange) -> Closures:
        """Return the known closures of the flag, with those that begin or end in a time range."""
        windows = time_range.window_ends()
        if not len(windows):
            return known
        return self._extend_closures(known, *self._count_once(observations, time_range), windows)

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        windows = time_range.window_ends()
        if not len(windows):
            return
        events, units = self._count_once(observations, time_range)
        is_unused = self._is_unused(windows)

        closures = self._extend_closures(time_range.closures, events, units, windows)
        usual = [*usual_closures(closures, self.rule.for_)]
        is_closed = np.zeros((len(_KINDS), len(windows)), bool)
        for closed in usual:
            is_closed[closed.kind] |= closed.closure.contains(windows) & (windows < self._due_at(closed))

        idle = self.idle_variations(observations, time_range)
        in_use = [(number, name) for number, name in enumerate(sorted(self.contract.variations)) if name not in idle]
        for variation, name in [(None, None), *in_use]:
            silence = find_silence(events, units, self._span, variation, is_closed)
            series = RuleSeries(
                detector=self,
                variation=name,
                since=windows - self.rule.for_,
                until=windows,
                fires=silence.fires,
                units=silence.usual_units.astype(float),
                curve=np.where(has_stopped(silence.usual_units), silence.steps * STEP / MINUTE, np.nan),
                describe=partial(_describe, silence),
                is_over=partial(_is_over, silence, is_unused, windows),
            )
            if name is None:
                series = self._with_overdue(series, silence, usual)
            yield replace(series, fires=series.fires & ~is_unused)

    def usual_units(self, observations: EventArrays, windows: Integers) -> Floats:
        """Return how many units of the flag a silence would lack, if it began at the end of each sliding window."""
        _, units = self._count(observations, windows)
        steps = np.arange(units.shape[-1])[-len(windows) :]
        by_kind = [StepCounts(by_variation.sum(axis=0), self._span).usual(steps) for by_variation in units]
        return np.asarray(np.max(by_kind, axis=0), float)

    def stalled_pipeline_signal(self, waiting: Mapping[int, int], now: Instant) -> Signal:
        """Return the signal for telemetry that no worker reads; `waiting` is the number of records by partition."""
        numbers = {"unread": sum(waiting.values()), "partitions": len(waiting)}
        return self.signal(None, now - self.rule.for_, now, numbers)

    def follow_responder(
        self, variations: Iterable[WatchedVariation], last_signals: Iterable[Signal], now: Instant
    ) -> Iterator[Signal]:
        """Yield a signal for each candidate that the responder has proven silent for `for`, and the ends of these.

        The events alone cannot tell a silent canary from a rollback. The responder can, since it knows the split.
        """
        flag_key = self.contract.flag_key
        silent = {state.variation: state for state in variations if state.flag_key == flag_key and state.has_witnesses}
        open_signals = {signal.variation: signal for signal in last_signals if signal.ended is None}
        for variation, signal in open_signals.items():
            if _SERVED in signal.evidence.numbers and variation not in silent:
                yield signal.model_copy(update={"ended": max(now, signal.time)})

        for name in self.contract.candidates if self.rule.roll_back else ():
            if name in silent and name not in open_signals and now - silent[name].since >= self.rule.for_:
                since = silent[name].since
                yield self.signal(name, since, now, {"minutes": (now - since) / MINUTE, _SERVED: 1})

    def with_relay_backlog(self, signal: Signal, unread: int) -> Signal:
        """Add the relay's backlog to a signal, because the unread records may contain the missing events."""
        if not unread:
            return signal
        signal = signal.with_evidence(numbers={**signal.evidence.numbers, "relay_unread": unread})
        summary = f"{signal.summary}; the relay is behind by {count_of(unread, 'record')}, see: evidence status"
        return signal.model_copy(update={"summary": summary})

    def warning_advice(self, signal: Signal) -> Action | None:
        return None if self.rule.roll_back else signal.action

    def summary(self, signal: Signal) -> str:
        numbers = signal.evidence.numbers
        span = duration(signal.time - signal.evidence.since)
        if "unread" in numbers:
            records = count_of(round(numbers["unread"]), "record")
            where = f"{records} in {count_of(round(numbers['partitions']), 'partition')}"
            return f"the pipeline has stopped: {where} were not read for {span}"
        if _SERVED in numbers:
            return f"no exposures of {signal.variation} for {span}, although it is served and users keep coming"
        missing = _missing_kinds(numbers)
        subject = f" of {signal.variation}" if signal.variation else ""
        if usual_minutes := numbers.get("usual_minutes"):
            usual_length = duration(usual_minutes * MINUTE)
            return f"no {missing[0]} for {span}, although at this time they usually resume after {usual_length}"
        events = f"{sum(numbers[f'usual_{name}'] for name in missing):,.0f}"
        return f"no {' and no '.join(missing)}{subject} for {span}, where there were {events} before"

    def scale(self) -> ChartScale:
        allowed = self.rule.for_
        title = "Minutes without exposures or outcomes"
        return ChartScale(title, "minutes", allowed / MINUTE, allowed, MIN_EXPECTED_HITS, _BOUNDS)

    def query(self, signal: Signal) -> str:
        return _QUERY.format(flag=literal(signal.flag_key), window=signal_window_sql(signal, before=self.rule.for_))

    @property
    def _span(self) -> int:
        """The rule's `for`, in steps."""
        return math.ceil(self.rule.for_ / STEP)

    def _is_unused(self, times: Integers) -> Booleans:
        """Return at which times the flag's state expects no telemetry."""
        contract = self.contract
        changes = [0, *(since for _, since in contract.states)]
        by_state = [contract.state_at(at) in _UNUSED_STATES and not contract.serves_winner_at(at) for at in changes]
        return np.array(by_state)[np.searchsorted(changes, times, "right") - 1]

    def _count_once(self, observations: EventArrays, time_range: TimeRange) -> tuple[Integers, Integers]:
        return time_range.once(("counts", self._span), lambda: self._count(observations, time_range.window_ends()))

    def _count(self, observations: EventArrays, windows: Integers) -> tuple[Integers, Integers]:
        arrivals = _shift_to_arrival(observations.at(observations.time >= windows[0] - STEP - self.lookback))
        return _count_by_step(arrivals, len(self.contract.variations), windows, self._span)

    def _extend_closures(self, known: Closures, events: Integers, units: Integers, windows: Integers) -> Closures:
        def of_flag(by_variation: Integers) -> StepCounts:
            return StepCounts(by_variation.sum(axis=0), self._span)

        return Closures._make(
            extend_closures(closures, of_flag(events[kind]), of_flag(units[kind]), windows)
            for kind, closures in enumerate(known)
        )

    def _due_at(self, closed: UsualClosure) -> Instant:
        return max(closed.usual_end + TOLERANCE, closed.closure.since + self.rule.for_)

    def _with_overdue(self, series: RuleSeries, silence: SilenceSeries, usual: Sequence[UsualClosure]) -> RuleSeries:
        """Return the series of the whole flag, which also fires where a usual closure does not end."""
        windows = series.until
        overdue: dict[int, UsualClosure] = {}
        for closed in usual:
            is_due = (windows - self._due_at(closed)) // self.rule.for_ == 0
            is_silent = is_negligible(silence.events[closed.kind], closed.closure.usual_events)
            for window in np.flatnonzero(is_due & is_silent & closed.closure.contains(windows)).tolist():
                overdue.setdefault(window, closed)

        def describe(window: int) -> SignalNumbers:
            if window not in overdue:
                return series.describe(window)
            kind, closure, usual_end = overdue[window]
            return {
                "minutes": (windows[window] - closure.since) / MINUTE,
                "usual_minutes": (usual_end - closure.since) / MINUTE,
                _KINDS[kind]: silence.events[kind][window],
                f"usual_{_KINDS[kind]}": closure.usual_events,
            }

        since = series.since.copy()
        fires = series.fires.copy()
        for window, closed in overdue.items():
            since[window] = closed.closure.since
            fires[window] = True
        return replace(series, since=since, fires=fires, describe=describe)


def _shift_to_arrival(observations: EventArrays) -> EventArrays:
    """Return the events at the times at which they are expected in Kafka.

    If outcomes are always published twelve minutes after they happen, that is not twelve minutes of silence. A delay
    that also affects the exposures of the same time, such as an outage or a backfill, is not added.
    """
    is_outcome = observations.label > 0
    delay = observations.value
    exposures = np.flatnonzero(~is_outcome)
    outcomes = np.flatnonzero(is_outcome)
    if not len(exposures) or not delay[outcomes].any():
        return observations
    exposures = exposures[np.argsort(observations.time[exposures], kind="stable")]
    exposure_delay = np.interp(observations.time[outcomes], observations.time[exposures], delay[exposures])
    extra_delay = max(int(np.median(delay[outcomes] - exposure_delay)), 0)
    return replace(observations, time=observations.time + extra_delay * is_outcome)


def _count_by_step(
    observations: EventArrays, variations: int, windows: Integers, span: int
) -> tuple[Integers, Integers]:
    """Count the events and the units, by kind of event, variation and time step.

    A unit is counted only once in each block of `span` steps, in its first step.
    """
    start = int(windows[0]) // STEP - SPANS_NEEDED * span
    shape = (len(_KINDS), variations, int(windows[-1]) // STEP - start)
    observations = observations.at((observations.time >= start * STEP) & (observations.time < windows[-1]))
    step = observations.time // STEP
    row = observations.label * variations + observations.variation
    events = np.bincount(row * shape[-1] + step - start, minlength=math.prod(shape))

    # One plain sort puts each unit's steps in order. `np.unique` with indices takes five times as long.
    ordered = np.sort((row * UNIT_HASH_COUNT + observations.unit) * shape[-1] + step - start)
    row_and_unit = ordered // shape[-1]
    column = ordered - row_and_unit * shape[-1]
    firsts = np.flatnonzero(is_run_start(row_and_unit, (column + start) // span))
    units = np.bincount(row_and_unit[firsts] // UNIT_HASH_COUNT * shape[-1] + column[firsts], minlength=len(events))
    return events.reshape(shape), units.reshape(shape)


def _describe(silence: SilenceSeries, window: int) -> SignalNumbers:
    numbers = {"minutes": silence.steps[window] * STEP / MINUTE, "units": silence.usual_units[window]}
    for kind, name in enumerate(_KINDS):
        numbers |= {name: silence.events[kind][window], f"usual_{name}": silence.usual_events[kind][window]}
    return numbers


def _missing_kinds(numbers: Mapping[str, float]) -> list[str]:
    """Return the kinds of event that a signal reports as missing; empty if the signal reports a stopped pipeline."""
    expected = [name for name in _KINDS if numbers.get(f"usual_{name}")]
    return [name for name in expected if is_negligible(numbers.get(name, 0), numbers[f"usual_{name}"])]


def _is_over(silence: SilenceSeries, is_unused: Booleans, windows: Integers, signal: Signal) -> Booleans:
    """Return in which sliding windows the events are back, or are no longer expected."""
    numbers = signal.evidence.numbers
    if _SERVED in numbers:  # `follow_responder` ends it
        return is_unused | (windows > signal.time + _MAX_SILENCE)
    are_back = np.ones(len(windows), bool)
    for name in _missing_kinds(numbers):
        are_back &= silence.events[_KINDS.index(name)] > max(RESUMED_SHARE * numbers[f"usual_{name}"], 1)
    return are_back | silence.is_unassigned | is_unused | (windows > signal.time + _MAX_SILENCE)
