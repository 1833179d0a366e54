"""Turns verdicts into the rows of a readout. Numbers are rounded here, after the verdicts are made."""

from typing import Any

from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import MetricComparison
from readout.decide.verdicts import MetricVerdict
from readout.format import finite_or_none, round_change, round_significant, to_second
from readout.observed import CapEffect, MetricSample, MetricStats, SegmentSamples
from readout.result import EffectRow, MetricRow, SegmentRow
from readout.statistics import ConfidenceInterval


def effect_row(metric: Metric | RatioMetric, variation: str, verdict: MetricVerdict) -> EffectRow:
    return EffectRow(**_effect_fields(metric, variation, verdict))


def segment_row(
    metric: Metric | RatioMetric, variation: str, verdict: MetricVerdict, segment: SegmentSamples
) -> SegmentRow:
    return SegmentRow(
        **_effect_fields(metric, variation, verdict),
        attribute=segment.attribute,
        value=segment.value,
        treatment_value=_value(segment.pair.candidate),
        total_units=sum(sample.units for sample in segment.pair),
        quantile_of=metric.quantile_of,
    )


def metric_row(
    metric: Metric | RatioMetric,
    variation: str,
    verdict: MetricVerdict,
    stats: MetricStats,
    **outlook: Any,  # noqa: ANN401 - fields of the row
) -> MetricRow:
    """Return the row of a metric; `outlook` has the fields that depend on the test as a whole."""
    comparison = verdict.comparison
    reading = verdict.withheld_by
    coverage = stats.coverage
    control, candidate = comparison.pair
    has_lost_field = coverage.has_open_gap and coverage.lacks_field
    field_lost_at = to_second(coverage.gaps[-1][0]) if has_lost_field else None  # the start of the open gap
    bias = sum(missing.max_favourable_bias(metric.goal) for missing in comparison.missing_data)
    return MetricRow(
        **_effect_fields(metric, variation, verdict),
        **outlook,
        value=_value(candidate),
        margin=str(metric.margin or comparison.margin),
        margin_is_default=metric.margin is None,
        could_lose=finite_or_none(verdict.possible_loss),
        control_units=control.units,
        units=candidate.units,
        control_known=round_significant(control.value_share),
        known=round_significant(candidate.value_share),
        window=metric.window.minimum / 1_000_000,
        max_window=metric.window_us / 1_000_000 if metric.window.counts_later_visits else None,
        unit=metric.unit,
        stopped_at=field_lost_at,
        problem=coverage.problem,
        contrast=stats.contrast,
        uncovered_units=coverage.uncovered_units,
        is_final=verdict.is_final,
        cause=reading.cause if reading else verdict.cause,
        second_reading=reading.question.condition if reading else None,
        missing_data_bias=finite_or_none(bias),
        quantile_of=metric.quantile_of,
        cuped_width=finite_or_none(comparison.cuped_width),
        elapsed=stats.elapsed,
        **(_cap_fields(stats.cap) if stats.cap else {}),
    )


def _cap_fields(cap: CapEffect) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if cap.limit is not None:
        fields = {
            "cap": finite_or_none(cap.limit),
            "control_capped_units": cap.units.control,
            "capped_units": cap.units.candidate,
        }
    control, candidate = (sample.adjusted for sample in cap.uncapped)
    if control and candidate:
        effect = candidate.value - control.value
        fields["uncapped_effect"] = round_change(effect, control.value)
        fields["uncapped_relative"] = round_change(effect / abs(control.value), 1) if control.value else None
    return fields


def effect_figures(comparison: MetricComparison) -> dict[str, Any]:
    """Return control's value, and the absolute and the relative effect with their limits."""
    effect = comparison.effect
    control_value = _value(comparison.pair.control)
    estimate, low, high = _round_interval(effect.absolute if effect else None, scale=control_value or 0)
    relative, relative_low, relative_high = _round_interval(effect.relative if effect else None, scale=1)
    return {
        "control_value": control_value,
        "effect": estimate,
        "low": low,
        "high": high,
        "relative": relative,
        "relative_low": relative_low,
        "relative_high": relative_high,
    }


def _effect_fields(metric: Metric | RatioMetric, variation: str, verdict: MetricVerdict) -> dict[str, Any]:
    """Return the fields of `EffectRow`, which all rows of a metric share."""
    return {
        "name": metric.name,
        "role": metric.role,
        "kind": metric.kind,
        "quantile": metric.quantile,
        "goal": metric.goal,
        "measured_in": metric.measured_in,
        "is_share": isinstance(metric, Metric) and metric.has_share_values,
        "variation": variation,
        "verdict": verdict.name,
        **effect_figures(verdict.comparison),
    }


def _round_interval(
    interval: ConfidenceInterval | None, scale: float
) -> tuple[float | None, float | None, float | None]:
    """Return the rounded estimate, lower limit and upper limit; None for each figure that is unknown or infinite."""
    if interval is None:
        return None, None, None
    return round_change(interval.estimate, scale), round_change(interval.low, scale), round_change(interval.high, scale)


def _value(sample: MetricSample) -> float | None:
    return finite_or_none(sample.summary.value) if sample.summary else None
