"""Detects a metric beyond a threshold: `{metric: latency, above: 4000, window: 15m}`. Pure."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.flag_files.fields import MetricRule
from contracts.flags import Metric
from contracts.metrics.traits import NEARLY_ALL_SHARE, is_unknown_without_field
from contracts.text.formatting import percent
from contracts.wire.columns import Kind
from signals.rules.detector import WAITED_MINUTES, ChartScale, RuleSeries, SignalNumbers, TimeRange, wait_of
from signals.rules.queries import by_variation_sql
from signals.rules.threshold_watch import watch_variations
from signals.rules.thresholds import ThresholdDetector, round_numbers
from signals.signal import Signal
from signals.statistics.threshold_significance import LONGEST_SPAN, span_lengths
from signals.statistics.windows import STEP
from signals.unit_values.observations import IGNORED, EventArrays
from signals.unit_values.observing import observe_metric, required_columns
from signals.unit_values.query import UnitSelection, units_sql
from signals.unit_values.readings import ignore_outside
from signals.unit_values.sliding import LOOKBACK, SlidingUnits, select_recent
from signals.unit_values.timeline import MetricTimeline, improves_with_events
from sinks.formats.arrays import Integers, is_run_start

MAX_OUTCOME_DELAY: Final[Duration] = HOUR
"""How long to wait for outcomes that are published late. After that, the flag is taken to be unused."""

_MAX_SLOW_EVENT_SPAN: Final = 3 * DAY

_SAMPLED_EVENTS: Final = 20_000

_WITHOUT_ZEROS: Final = "without_zeros"
"""A number of a signal that counted only the units with an event, although its metric is a sum."""


@dataclass(frozen=True)
class MetricThresholdDetector(ThresholdDetector[MetricRule]):
    """Compares a metric with a threshold.

    A quantile is tested as a share: p95 is above 4,000 if more than 5% of the values are.
    """

    keeps_zeros: bool = field(default=False, compare=False)
    """Whether units without an event count as 0, even if nearly all units of some variation have the event."""

    kind = "metric"
    reads_tables = True

    @property
    def metric(self) -> Metric:
        [metric] = self.contract.metric(self.rule.metric).parts
        return metric

    @property
    def reads(self) -> Kind:
        return "guardrail" if self.metric.reads == "guardrail" else "outcome"

    @property
    def columns(self) -> set[str]:
        return required_columns(self.metric)

    @property
    def lengths(self) -> Integers:
        """The lengths of the time spans that the rule tests, in µs.

        With some default values, a unit looks healthy until a harmful event such as a refund arrives. The longest span
        is then extended to cover that delay.
        """
        if self.metric.missing is None or self._is_bad_without_event:
            return super().lengths
        return span_lengths(self.rule.window, min(max(3 * self.metric.window_us, LONGEST_SPAN), _MAX_SLOW_EVENT_SPAN))

    @property
    def lookback(self) -> Duration:
        return super().lookback + self._lead_time

    @property
    def longest_wait(self) -> Duration:
        return self.metric.window_us * (self._is_bad_without_event or self._improves_with_events)

    @property
    def keeps_unit_ids(self) -> bool:
        return self.metric.unit is None

    @property
    def outcomes_key(self) -> str:
        return self.rule.metric

    @property
    def units_key(self) -> tuple[bool, bool]:
        return self._is_bad_without_event, self.keeps_zeros

    def observe(self, events: pa.Table) -> EventArrays:
        return observe_metric(self.contract, self.metric, events)

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        """Leave out the zeros of a sum only in the variations where they stand for events that are due."""
        expects_events = self._expects_events_by_variation(observations)
        watches = watch_variations(self, observations, time_range)
        if any(expects_events.values()) and not all(expects_events.values()):
            with_zeros = watch_variations(replace(self, keeps_zeros=True), observations, time_range)
            watches = [
                watch if expects_events.get(watch.variation, True) else watch_with_zeros
                for watch, watch_with_zeros in zip(watches, with_zeros, strict=True)
            ]
        return (watch.series() for watch in watches)

    def units(self, observations: EventArrays, since: Instant) -> SlidingUnits:
        """Return the units to test.

        A unit counts immediately, unless later events could bring it back within the threshold. In that case, it counts
        when its metric window ends.
        """
        metric = self.metric
        if self._expects_event_of_each_unit(observations):
            metric = replace(metric, missing=None)
            observations = replace(
                observations, value=np.where(np.isinf(observations.value), IGNORED, observations.value)
            )
        must_wait = self._is_bad_without_event and metric.missing is not None
        if must_wait or self._improves_with_events:
            is_needed = (observations.time >= since - self._lead_time) | observations.has_versions
            timeline = MetricTimeline(self.contract, metric, observations.at(is_needed))
            if must_wait or timeline.is_repeated():
                return SlidingUnits.of_ended_windows(timeline)

        timeline = MetricTimeline(self.contract, metric, select_recent(metric, observations, since))
        if metric.missing is None:
            return SlidingUnits.of_outcomes(timeline)
        return SlidingUnits.of_exposures(timeline)

    def traffic(self, observations: EventArrays, units: SlidingUnits) -> EventArrays:
        """Return the exposures, since outcomes may be too rare to show a pause."""
        exposures = observations.at(observations.is_exposure)
        return replace(exposures, time=exposures.time + units.delay)

    def lateness(self, observations: EventArrays, until: Instant) -> Duration:
        """Return how far the outcomes lag behind `until`.

        Evaluating windows before their outcomes arrive could raise or end a signal wrongly.
        """
        times = observations.time[~observations.is_exposure]
        is_provisional = self.metric.missing is not None and not self._is_bad_without_event
        if not len(times) or (is_provisional and not self._expects_event_of_each_unit(observations)):
            return 0
        return min(max(until - int(times.max()), 0), MAX_OUTCOME_DELAY) // STEP * STEP

    def count_causes(self, observations: EventArrays, variation: int, since: Instant, until: Instant) -> SignalNumbers:  # noqa: ARG002
        return {_WITHOUT_ZEROS: 1} if self._expects_event_of_each_unit(observations) else {}

    def finding(self, signal: Signal) -> str:
        name = self.rule.metric
        numbers = signal.evidence.numbers
        bound = signal.evidence.bound or 0
        units = f"{'the calls of ' * self.metric.per_call}{self.describe_units(signal)}"
        if WAITED_MINUTES in numbers:
            units += ", at the end of their metric window"
        if self.metric.kind == "mean":
            return f"{name} was {self.format_rate(numbers['mean'])} on average for {units}; the threshold is {bound:g}"

        share = self.describe_share(signal)
        control = self.describe_control(signal)
        if self.metric.kind == "proportion":
            return f"{name} was {share} for {units}{control}; the threshold is {percent(bound)}"
        limit = percent(self.allowed_share)
        return f"{name} was {self.bound_field} {bound:g} for {share} of {units}{control}; the limit is {limit}"

    def scale(self) -> ChartScale:
        rule = self.rule
        bound = self.bound
        kind = self.metric.kind
        highest = 0.99 if kind == "proportion" else bound * 100
        bounds = sorted(round_numbers(bound / 100, highest), reverse=not self.is_upper) if bound > 0 else []
        if kind == "mean":
            return ChartScale(
                f"Mean {rule.metric}", "mean", bound, rule.window, rule.minimum_units, bounds, self.bound_field
            )

        counted = "Calls" if self.metric.per_call else "Units"
        title = f"{counted} with {rule.metric} {self.bound_field} {bound:,g}"
        if kind == "proportion":
            title = f"{counted} {'with' if self.is_upper else 'without'} {rule.metric}"
        return ChartScale(title, "share", self.allowed_share, rule.window, rule.minimum_units, bounds)

    def query(self, signal: Signal) -> str:
        is_beyond = f"(value {'>' if self.is_upper else '<'} {self.bound})::DOUBLE"
        share_beyond = f"weighted_avg({is_beyond}, weight)" if self.metric.shares_unit_weight else f"avg({is_beyond})"
        figures = {
            "mean": "avg(value) AS mean",
            "proportion": f"avg({'value' if self.is_upper else '1 - value'}) AS share",
            "quantile": f"{share_beyond} AS share",
        }
        return by_variation_sql(self.harm_sql(signal)[0], figures[self.metric.kind])

    def harm_sql(self, signal: Signal) -> tuple[str, str]:
        since = signal.evidence.since
        until = signal.evidence.until
        metric = replace(self.metric, missing=None) if _WITHOUT_ZEROS in signal.evidence.numbers else self.metric
        if wait := wait_of(signal):
            question = UnitSelection("ended windows", since - wait, until - wait, until)
        else:
            question = UnitSelection("outcomes" if metric.missing is None else "exposures", since, until, until)
        excess = f"value - {self.bound}" if self.is_upper else f"{self.bound} - value"
        return units_sql(self.contract, metric, question), f"nullif(greatest({excess}, 0), 0)"

    def _expects_event_of_each_unit(self, observations: EventArrays) -> bool:
        return any(self._expects_events_by_variation(observations).values())

    def _expects_events_by_variation(self, observations: EventArrays) -> dict[int, bool]:
        """Return whether nearly all units have the event of a sum, so that a unit's 0 only means that its event is due.

        If bills come 15 minutes late, those zeros would hide any cost in a window of 15 minutes. The newer half of the
        units is left out for the same reason. A variation without any bill has no entry in the result.

        Against a lower bound, zeros make the rule wait for the metric's window. But there, absent events may be the
        harm, so only the units that are younger than the events' usual delay are left out.
        """
        is_expense = self.is_upper and is_unknown_without_field(self.metric)
        is_gain = not self.is_upper and self.metric.presumes_zero and self._is_bad_without_event
        if self.keeps_zeros or not (is_expense or is_gain):
            return {}

        sample = observations.at(observations.unit % (len(observations) // _SAMPLED_EVENTS + 1) == 0)
        entries = _first_of_each_unit(sample.at(sample.is_exposure))
        readings = ignore_outside(self.metric, sample.at(~sample.is_exposure), sample)
        events = _first_of_each_unit(readings.at(readings.value != IGNORED))
        has_event = np.isin(entries.unit, events.unit)
        if not has_event.any():
            return {}

        if is_gain:
            delays = events.time[np.isin(events.unit, entries.unit)] - entries.time[has_event]
            is_due = entries.time <= sample.time.max() - np.median(delays)
        else:
            is_due = np.zeros(len(entries), bool)
            for variation in np.unique(entries.variation[has_event]):
                is_own = entries.variation == variation
                is_due |= is_own & (entries.time <= np.median(entries.time[is_own & has_event]))

        return {
            variation: bool(has_event[is_due & (entries.variation == variation)].mean() >= NEARLY_ALL_SHARE)
            for variation in np.unique(entries.variation[is_due]).tolist()
        }

    @property
    def _is_bad_without_event(self) -> bool:
        missing = self.metric.missing
        return missing is not None and (missing > self.bound if self.is_upper else missing < self.bound)

    @property
    def _improves_with_events(self) -> bool:
        return improves_with_events(self.metric, "decrease" if self.is_upper else "increase")

    @property
    def _lead_time(self) -> Duration:
        """How far before a tested time span events must be read to compute its units' values."""
        return LOOKBACK + self.longest_wait


def _first_of_each_unit(events: EventArrays) -> EventArrays:
    """Return each unit's earliest event, in order of unit."""
    ordered = events.by_unit()
    return ordered.at(is_run_start(ordered.unit))
