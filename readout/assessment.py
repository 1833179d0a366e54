"""A candidate's metrics with their verdicts, in the rows of a readout."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final

from contracts.comparison import tuned_to
from contracts.flags import Contract, Metric, Ratio
from contracts.times import to_microseconds
from readout.forecast import Forecast
from readout.format import rounded, to_second
from readout.observed import MANY, NOTHING, MetricSeen, Observed, Pair, Sample, Segment, Trial, ordered
from readout.result import GOOD, EffectRow, MetricRow, Needed, SegmentRow, Trend, TrendPoint, Verdict
from readout.statistics import Budget, Interval, Level
from readout.verdicts import Comparison, Standard, compare, looks_worse, refused_unequally, values_needed
from sinks.population.cohort import Both

NIGHTLY: Final = timedelta(hours=26)
"""How far behind a source may be that delivers once a day."""

_LIKELY: Final = Level(0.1)

_MOST_KNOWN: Final = 0.98
"""Above this share of units with a value, those without one are no sign of a fault."""

_DAY_TOLERANCE: Final = 0.25
"""By which `minimumDays` may fall short: the last hours' windows have not ended yet."""


@dataclass(frozen=True)
class Assessment:
    """One candidate against control."""

    contract: Contract
    observed: Observed
    names: Both[str]

    @property
    def trial(self) -> Trial:
        return self.observed.trials[self.names.candidate]

    @cached_property
    def budget(self) -> Budget:
        observed = self.observed
        return Budget(
            candidates=len(observed.trials),
            metrics=len(self.contract.all_metrics),
            tuned_to=tuned_to(self.contract),
            has_planned_end=observed.planned_end is not None,
            is_equal=observed.has_equal_budget,
        )

    @cached_property
    def deciding(self) -> list[Metric | Ratio]:
        """The primary metric and the guardrail metrics."""
        return [metric for metric in ordered(self.contract) if metric.role != "other"]

    @cached_property
    def rows(self) -> dict[str, MetricRow]:
        return {metric.name: self.row(metric, self.trial.metrics[metric.name]) for metric in ordered(self.contract)}

    @property
    def primary_metric(self) -> Metric | Ratio | None:
        return next((metric for metric in self.deciding if metric.role == "primary"), None)

    @property
    def primary(self) -> MetricRow | None:
        return next((row for row in self.rows.values() if row.role == "primary"), None)

    @property
    def is_concurrent(self) -> bool:
        """Whether the two ever got units at the same time."""
        return any(period.weight for period in self.trial.periods)

    @property
    def is_comparable(self) -> bool:
        """Whether a difference says anything about the candidate. Employees are not a random sample."""
        return self.is_concurrent and self.observed.phase != "internal"

    @property
    def refused(self) -> Both[int]:
        """The records of each that were refused, and that nothing has made up for."""
        return Both(*(self.observed.losses.refused.get(name, 0) for name in self.names))

    @property
    def has_unequal_refusals(self) -> bool:
        """Whether one of the two lost more records than the other. Those that remain may flatter the candidate."""
        return refused_unequally(self.refused, [self.observed.units[name] for name in self.names])

    @property
    def is_decided(self) -> bool:
        """Whether the flag file has ended the test, by a later state or a later experiment."""
        state = self.contract.state_at(to_microseconds(self.observed.as_of))
        return state in {"decision", "cleanup"} or self.observed.is_superseded

    @property
    def gains_units(self) -> bool:
        return not self.is_decided and all(self.trial.calls.is_running)

    @property
    def has_final(self) -> bool:
        """Whether the final analysis has taken place, with enough units."""
        final = self.trial.metrics[self.primary_metric.name].final if self.primary_metric else None
        if self.primary_metric is None or final is None:
            return False
        has_values = all(each.arm and each.arm.count >= values_needed(self.primary_metric) for each in final)
        return has_values and min(sample.units for sample in final) >= self._minimum_units

    @cached_property
    def needed(self) -> Needed | None:
        """The variation that lacks most of the units which the flag file asks for."""
        minimum = self._minimum_units
        count = min(self.trial.units)
        if count >= minimum:
            return None
        variation = self.names[self.trial.units.index(count)]
        return Needed(variation, count, minimum, self._forecast.when(variation, minimum - count))

    @cached_property
    def runs_until(self) -> datetime | None:
        """When the primary metric will be known for as many days of entry as the flag file asks for; None if it is."""
        minimum = self.contract.experiment.minimum_days if self.contract.experiment else None
        if minimum is None or self.primary is None:
            return None
        days = self.trial.metrics[self.primary.name].days
        if days + _DAY_TOLERANCE >= minimum:
            return None

        as_of = self.observed.as_of
        first_value = (self.observed.first or as_of) + timedelta(seconds=self.primary.window)
        return to_second(max(as_of, first_value) + timedelta(days=minimum - days))

    def row(self, metric: Metric | Ratio, seen: MetricSeen) -> MetricRow:
        """Return the row of a metric."""
        if seen.coverage.problem:  # what little joined, or counts as 0, would mislead
            seen = replace(seen, overall=Both(NOTHING, NOTHING), declared=None, final=None)
        pair, comparison = self._judge(metric, seen)
        comparison = replace(comparison, verdict=self._verdict(metric, seen, comparison.verdict))
        coverage = seen.coverage
        is_open = comparison.verdict in {"open", "too_few"}
        return MetricRow(
            **self._cells(metric, pair, comparison),
            value=_value(pair.candidate),
            margin=str(metric.margin or comparison.margin),
            margin_is_default=metric.margin is None,
            could_lose=_finite(comparison.loss),
            control_units=pair.control.units,
            units=pair.candidate.units,
            control_known=rounded(pair.control.known),
            known=rounded(pair.candidate.known),
            window=metric.window_us / 1_000_000,
            unit=metric.unit,
            chosen_later=metric.name in self.observed.chosen_later,
            stopped_at=to_second(coverage.gaps[-1][0]) if coverage.has_tail and coverage.lacks_field else None,
            ready_at=self._forecast.ready_at(metric, seen, comparison.margin) if is_open else None,
            problem=coverage.problem,
            contrast=seen.contrast,
            uncovered_units=coverage.uncovered_units,
            is_provisional=self.observed.phase != "ab",
            is_final=pair is seen.final,
        )

    def effect_row(self, metric: Metric | Ratio, pair: Pair, standard: Standard) -> EffectRow:
        """Return a metric for other units than those of the phase."""
        return EffectRow(**self._cells(metric, pair, compare(pair, metric, standard)))

    @cached_property
    def segments(self) -> list[SegmentRow]:
        """Metrics by segment, with the margins of all units. These comparisons share one error rate."""
        return self._segment_rows(lambda seen: seen.segments, self.budget.segments)

    @cached_property
    def segments_in_one_look(self) -> list[SegmentRow]:
        """The same with the narrower intervals of a fixed-horizon test."""
        return self._segment_rows(lambda seen: seen.segments, self.budget.segments_in_one_look)

    @cached_property
    def recent_segments(self) -> list[SegmentRow]:
        """Metrics by segment in recent traffic."""
        return self._segment_rows(lambda seen: seen.recent_segments, self.budget.recent)

    def trends(self) -> Iterator[Trend]:
        """Yield for each metric how its effect has developed."""
        for metric in ordered(self.contract):
            points = []
            for point in self.trial.metrics[metric.name].trend:
                if effect := compare(point.pair, metric, self._standard(metric)).effect:
                    figures = map(rounded, _figures(effect.absolute))
                    points.append(TrendPoint(to_second(point.at), sum(each.units for each in point.pair), *figures))
            yield Trend(metric.name, self.names.candidate, points)

    def is_suspect(self, metric: Metric | Ratio) -> bool:
        """Return whether a metric is likely to be beyond its margin, though that is not shown yet."""
        likely = self.effect_row(metric, self.trial.metrics[metric.name].overall, Standard(_LIKELY))
        return looks_worse(likely, metric)

    def _segment_rows(
        self, segments_of: Callable[[MetricSeen], Sequence[Segment]], shared_by: Callable[[int], Level]
    ) -> list[SegmentRow]:
        metrics = ordered(self.contract)
        pairs = [(metric, segment) for metric in metrics for segment in segments_of(self.trial.metrics[metric.name])]
        level = shared_by(len(pairs))
        return [
            SegmentRow(
                **self._cells(metric, segment.pair, self._compare(segment.pair, metric, standard)),
                attribute=segment.attribute,
                value=segment.value,
                treatment_value=_value(segment.pair.candidate),
            )
            for metric, segment in pairs
            for standard in [replace(self._standard(metric), level=level, limit=None)]
        ]

    def _standard(self, metric: Metric | Ratio) -> Standard:
        return Standard(
            level=self.budget.metric(metric.role),
            limit=self.budget.guardrail_limit if metric.role == "guardrail" else None,
            contrast=self.trial.metrics[metric.name].contrast,
            may_win=self.needed is None,
        )

    def _compare(self, pair: Pair, metric: Metric | Ratio, standard: Standard) -> Comparison:
        comparison = compare(pair, metric, standard)
        return comparison if self.is_comparable else replace(comparison, verdict="too_few")

    def _judge(self, metric: Metric | Ratio, seen: MetricSeen) -> tuple[Pair, Comparison]:
        """Return the comparison that decides, and its units."""
        standard = self._standard(metric)
        overall = self._compare(seen.overall, metric, standard)

        # A period whose split is not as declared counts for harm, but not for a win.
        if seen.declared is not None and overall.verdict in GOOD:
            declared = self._compare(seen.declared, metric, standard)
            if declared.verdict != "better":
                overall = replace(overall, verdict="open" if declared.verdict == "too_few" else declared.verdict)

        if seen.final is None or not self.has_final or overall.verdict in {"better", "worse"}:
            return seen.overall, overall

        if metric.role == "primary":
            final = self._compare(seen.final, metric, replace(standard, level=self.budget.final))
            decides = final.verdict in {"better", "worse"} or overall.verdict == "open"
        else:
            final = self._compare(seen.final, metric, replace(standard, limit=self.budget.final_guardrail_limit))
            decides = final.verdict == "as_good" and overall.verdict == "open"
        return (seen.final, final) if decides else (seen.overall, overall)

    @property
    def _forecast(self) -> Forecast:
        return Forecast(self.observed, self.names, self.budget, self.gains_units)

    @property
    def _minimum_units(self) -> int:
        return (self.contract.experiment.minimum_units if self.contract.experiment else None) or 0

    def _verdict(self, metric: Metric | Ratio, seen: MetricSeen, compared: Verdict) -> Verdict:
        """Return the verdict of a comparison, unless values or records are missing, which that cannot show."""
        if seen.coverage.problem or (compared in GOOD and self.has_unequal_refusals):
            return "open"
        if compared == "worse":
            return compared

        arms = [sample.arm for sample in seen.overall if sample.arm]
        if not arms:
            first, last = self.observed.first, self.observed.last
            has_waited = first is not None and last is not None and last - first > NIGHTLY
            is_missing = has_waited and sum(sample.units for sample in seen.overall) >= MANY
        else:  # as if a service left out `false`
            is_always_yes = metric.kind == "proportion" and all(arm.value == 1 for arm in arms)
            is_missing = is_always_yes and sum(arm.count for arm in arms) >= MANY
            is_missing &= min(sample.known for sample in seen.overall if sample.arm) < _MOST_KNOWN
        return "unfit" if is_missing or seen.coverage.lacks_field else compared

    def _cells(self, metric: Metric | Ratio, pair: Pair, comparison: Comparison) -> dict[str, Any]:
        """Return the fields of `EffectRow`."""
        effect = comparison.effect
        absolute = map(_finite, _figures(effect.absolute)) if effect else (None,) * 3
        relative = map(_finite, _figures(effect.relative)) if effect and effect.relative else (None,) * 3
        return {
            **{name: getattr(metric, name) for name in ("name", "role", "kind", "quantile", "goal")},
            "variation": self.names.candidate,
            "control_value": _value(pair.control),
            **dict(zip(("effect", "low", "high"), absolute, strict=True)),
            **dict(zip(("relative", "relative_low", "relative_high"), relative, strict=True)),
            "verdict": comparison.verdict,
        }


def _figures(interval: Interval) -> tuple[float, float, float]:
    return interval.estimate, interval.low, interval.high


def _value(sample: Sample) -> float | None:
    return _finite(sample.arm.value) if sample.arm else None


def _finite(value: float | None) -> float | None:
    return rounded(value) if value is not None and math.isfinite(value) else None
