"""Says what would give an undecided metric its verdict sooner. `evidence plan` and the readout use the same words."""

from typing import Final

from contracts.durations import DAY, format_duration
from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import is_expense
from readout.observed import UnitUsage

_MAX_COUNTED_SHARE: Final = 0.5
"""Later visits are suggested if they would at least double the requests that count."""

_MIN_UNEVENNESS: Final = 2.0
"""A mean per unit is suggested if uneven use at least halves the effective number of units."""

_SUGGESTED_WINDOW: Final = 28 * DAY


def suggest_remedy(metric: Metric | RatioMetric, usage: UnitUsage) -> str | None:
    """Suggest changes to a metric's definition that would reduce the units it needs; None if no change would."""
    sentences = []
    if isinstance(metric, Metric):
        sentences += [_suggest_mean_per_unit(metric, usage), _suggest_later_visits(metric, usage)]
    if metric.role == "guardrail":
        sentences.append("Twice its margin would need about a quarter of the units.")
    return " ".join(filter(None, sentences)) or None


def _suggest_mean_per_unit(metric: Metric, usage: UnitUsage) -> str | None:
    """Suggest one weight per unit for a cost or a time, if a few heavy users cause most of its variance."""
    has_heavy_users = usage.unevenness >= _MIN_UNEVENNESS
    has_default_value = metric.missing is not None
    if not has_heavy_users or not is_expense(metric) or has_default_value:
        return None
    aggregate = "each_weighted" if metric.quantile else "mean"
    advice = f"Heavy users dominate this metric. With aggregate: {aggregate}, each unit has the same weight"
    if metric.aggregate == "sum":
        return f"{advice}, and a worseBy rule can still watch the sum."
    return f"{advice}." if metric.weighs_by_calls else None


def _suggest_later_visits(metric: Metric, usage: UnitUsage) -> str | None:
    """Suggest a longer window for an average, if its present window misses at least half of the requests."""
    is_average = metric.aggregate in {"mean", "last"} and not metric.quantile
    has_minimum_window = bool(metric.minimum_window_us)  # then it already counts later visits
    if not is_average or has_minimum_window or metric.window_us >= _SUGGESTED_WINDOW:
        return None
    if usage.counted_share > _MAX_COUNTED_SHARE:
        return None

    fields = f"window: {format_duration(_SUGGESTED_WINDOW)}, minimumWindow: {format_duration(metric.window_us)}"
    if metric.aggregate == "last":
        fields = f"aggregate: each, {fields}"
    return f"Its window covers only {usage.counted_share:.0%} of the requests. To count later visits, write {fields}."
