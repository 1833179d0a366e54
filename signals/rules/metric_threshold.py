"""Detects a metric beyond a threshold: `{metric: latency, above: 4000, window: 15m}`. Pure."""

from typing import Final

import pyarrow as pa

from contracts.columns import Kind
from contracts.durations import DAY, HOUR
from contracts.figures import percent
from contracts.flag_files import MetricRule
from contracts.flags import Metric
from signals.rules.detector import WAITED, Scale, wait_of
from signals.rules.queries import by_variation
from signals.rules.thresholds import Threshold, round_numbers
from signals.signal import Signal
from signals.statistics.threshold_test import LONGEST_SPAN, span_lengths
from signals.statistics.windows import STEP
from sinks.formats.arrays import Integers
from unit_metrics.unit_values.observations import Observations
from unit_metrics.unit_values.observing import columns_of, observe_metric
from unit_metrics.unit_values.query import Question, units_sql
from unit_metrics.unit_values.sliding import LOOKBACK, SlidingUnits, select_recent
from unit_metrics.unit_values.timeline import Timeline, improves_with_events

LATEST: Final = HOUR
"""How long metrics wait for outcomes that are published late, in µs; then nobody uses the flag any more."""

_SLOWEST_EVENTS: Final = 3 * DAY


class MetricThreshold(Threshold[MetricRule]):
    """Compares a metric with a threshold. A quantile is beyond it if too many of its values are."""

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
        return columns_of(self.metric)

    @property
    def lengths(self) -> Integers:
        """Units without an event count as healthy so far. So some span must be long enough for their events to come."""
        if self.metric.missing is None or self._is_bad_without_event:
            return super().lengths
        return span_lengths(self.rule.window, min(max(3 * self.metric.window_us, LONGEST_SPAN), _SLOWEST_EVENTS))

    @property
    def reach(self) -> int:
        return super().reach + self._lead_time

    def observe(self, events: pa.Table) -> Observations:
        return observe_metric(self.contract, self.metric, events)

    def units(self, seen: Observations, since: int) -> SlidingUnits:
        """Return the units at once, unless later events could bring them back within the threshold."""
        if self._is_bad_without_event or self._improves_with_events:
            timeline = Timeline(self.contract, self.metric, seen.at(seen.time >= since - self._lead_time))
            if self._is_bad_without_event or timeline.is_repeated():
                return SlidingUnits.of_ended_windows(timeline)

        timeline = Timeline(self.contract, self.metric, select_recent(self.metric, seen, since))
        if self.metric.missing is None:
            return SlidingUnits.of_outcomes(timeline)
        return SlidingUnits.of_exposures(timeline)

    def lateness(self, seen: Observations, until: int) -> int:
        """Return how long after `until` the outcomes are there. Before, harm would seem to be over, or to begin."""
        times = seen.time[~seen.is_exposure]
        if not len(times) or (self.metric.missing is not None and not self._is_bad_without_event):
            return 0
        return min(max(until - int(times.max()), 0), LATEST) // STEP * STEP

    def finding(self, signal: Signal) -> str:
        name, numbers, bound = self.rule.metric, signal.evidence.numbers, signal.evidence.bound or 0
        units = f"{'the calls of ' * self.metric.per_call}{self.name_units(signal)}"
        if WAITED in numbers:
            units += ", at the end of their metric window"
        if self.metric.kind == "mean":
            return f"{name} was {self.figure(numbers['mean'])} on average for {units}; the threshold is {bound:g}"

        share, latest = self.figure(numbers["share"]), self.name_latest_share(signal)
        if self.metric.kind == "proportion":
            return f"{name} was {share} for {units}{latest}; the threshold is {percent(bound)}"
        limit = percent(self.allowed)
        return f"{name} was {self.bound_field} {bound:g} for {share} of {units}{latest}; the limit is {limit}"

    def scale(self) -> Scale:
        rule, bound, kind = self.rule, self.bound, self.metric.kind
        highest = 0.99 if kind == "proportion" else bound * 100
        bounds = sorted(round_numbers(bound / 100, highest), reverse=not self.is_upper) if bound > 0 else []
        if kind == "mean":
            return Scale(
                f"Mean {rule.metric}", "mean", bound, rule.window, rule.minimum_units, bounds, self.bound_field
            )

        counted = "Calls" if self.metric.per_call else "Units"
        title = f"{counted} with {rule.metric} {self.bound_field} {bound:,g}"
        if kind == "proportion":
            title = f"{counted} {'with' if self.is_upper else 'without'} {rule.metric}"
        return Scale(title, "share", self.allowed, rule.window, rule.minimum_units, bounds)

    def query(self, signal: Signal) -> str:
        figures = {
            "mean": "avg(value) AS mean",
            "proportion": f"avg({'value' if self.is_upper else '1 - value'}) AS share",
            "quantile": f"avg((value {'>' if self.is_upper else '<'} {self.bound})::DOUBLE) AS share",
        }
        return by_variation(self.affected(signal)[0], figures[self.metric.kind])

    def affected(self, signal: Signal) -> tuple[str, str]:
        since, until = signal.evidence.since, signal.evidence.until
        if wait := wait_of(signal):
            question = Question("ended windows", since - wait, until - wait, until)
        else:
            question = Question("outcomes" if self.metric.missing is None else "exposures", since, until, until)
        excess = f"value - {self.bound}" if self.is_upper else f"{self.bound} - value"
        return units_sql(self.contract, self.metric, question), f"nullif(greatest({excess}, 0), 0)"

    @property
    def _is_bad_without_event(self) -> bool:
        missing = self.metric.missing
        return missing is not None and (missing > self.bound if self.is_upper else missing < self.bound)

    @property
    def _improves_with_events(self) -> bool:
        return improves_with_events(self.metric, "decrease" if self.is_upper else "increase")

    @property
    def _lead_time(self) -> int:
        """How long before a span the events begin that its units depend on, in µs."""
        may_wait = self._is_bad_without_event or self._improves_with_events
        return LOOKBACK + may_wait * self.metric.window_us
