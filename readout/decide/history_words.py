"""Says why a metric's history (CUPED) is not used, and when a flag file could add one."""

from collections.abc import Iterable
from typing import assert_never

from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.unit_options import DEFAULT_HISTORY
from contracts.text.formatting import amount, digits, in_unit, share
from readout.format import join_names, plain
from readout.observed import SamplePair, UnusedHistory
from readout.thresholds import MIN_UNITS_FOR_ABSENCE


def suggest_history(metrics: Iterable[Metric | RatioMetric]) -> str | None:
    """Suggest `cuped` for the metrics that read a table, and say what that line vouches for."""
    parts = (part for metric in metrics for part in metric.parts)
    tables = (part for part in parts if part.table and not part.quantile)
    names = dict.fromkeys(part.name for part in tables if part.stated_history_us is None)
    if not names:
        return None
    return (
        f"A table's earlier rows may narrow the interval: add cuped: {DEFAULT_HISTORY // DAY}d to {join_names(names)}. "
        "That vouches that the candidate has no effect on rows dated before the release: it did not run then, no such "
        "row covers days of the test as a monthly total does, and none changes later as by a refund."
    )


def explain_unused(metric: Metric | RatioMetric, unused: UnusedHistory, names: ControlAndCandidate[str]) -> str:
    """Say why a metric's history does not adjust its change."""
    match unused.reason:
        case "differed":
            return f"{describe_difference(metric, unused, names)} With cuped: false, the change ignores that."
        case "quantile":
            reason = "a quantile has none"
        case "absent":
            reason = "no compared unit has a value from before the release"
        case "few_units":
            reason = f"a variation has fewer than {MIN_UNITS_FOR_ABSENCE} values"
        case "constant":
            reason = "all its values are equal"
        case "outliers":
            reason = f"a few extreme values, up to {amount(unused.largest)}, hide what it predicts"
            if metric.kind == "mean" and (metric.goal == "increase" or metric.role == "other"):
                reason += ". Add cap: p99 to the metric, which limits them too"
        case "weak":
            reason = "it would narrow the interval by under 1%"
        case _:
            assert_never(unused.reason)
    return f"The history (CUPED) of {plain(metric.name)} is not used: {reason}."


def describe_difference(metric: Metric | RatioMetric, unused: UnusedHistory, names: ControlAndCandidate[str]) -> str:
    """State both variations' values from before the release."""
    parts = [part for part in metric.parts if part.name in unused.before]
    values = "; ".join(_describe_values(part, unused.before[part.name], names) for part in parts)
    return f"The variations differ in the data from before the release: {values}."


def _describe_values(metric: Metric, pair: SamplePair, names: ControlAndCandidate[str]) -> str:
    """Name the means, and the shares of the units with a history if these differ too."""
    means = [sample.summary.value if sample.summary else None for sample in pair]
    numbers = [amount(mean, metric.kind) for mean in means]
    if numbers[0] == numbers[1] and metric.kind != "proportion":
        numbers = [digits(mean or 0, max_digits=4) for mean in means]
    control, candidate = (in_unit(number, metric.measured_in) for number in numbers)
    text = f"{plain(metric.name)} was {candidate} in {names.candidate}, against {control} in {names.control}"

    control_share, candidate_share = (share(sample.value_share) for sample in pair)
    if control_share == candidate_share:
        return text
    return f"{text}, among the {candidate_share} and {control_share} of their units with a value"
