"""What the definition of a metric implies about the events that it expects."""

from typing import Final

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS, Condition
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.request_fields import COST_FIELD
from contracts.wire.spellings import call_field

PRICE_FIX: Final = (
    "Give the client your own prices (`prices=` in Python), and price past calls with `evidence correct --price`. Or "
    "make tokens the guardrail: in the flag file, change the field of the cost metrics to outputTokens."
)
"""The two ways out for calls without a price. The readout and the doctor give the same advice."""

TOKENS_FIX: Final = "in a stream, request the usage with include_usage in stream_options"

NEARLY_ALL_SHARE: Final = 0.9
"""If this share of the candidate's units has a value that is rare in control, control may have lost values."""


def custom_conditions(metric: Metric) -> list[Condition]:
    """Return the conditions on a service's own fields: not on a table, nor on a guardrail event's standard fields."""
    standard = ("value", *GUARDRAIL_CONDITION_FIELDS) if metric.reads == "guardrail" else ()
    return [] if metric.table else [condition for condition in metric.where if condition.field not in standard]


def needs_usage(metric: Metric) -> bool:
    """Return whether a metric reads token counts, which most servers report in a stream only on request."""
    return call_field(metric.field) in {"inputTokens", "outputTokens"}


def needs_prices(metric: Metric, call_event: str) -> bool:
    """Return whether a metric reads the cost of model calls, which is absent if a model has no price."""
    return metric.event == call_event and call_field(metric.field) == COST_FIELD


def is_expense(metric: Metric) -> bool:
    """Return whether a metric is an amount in outcomes that should be low, such as a cost or a time."""
    is_amount = metric.kind != "proportion" and metric.field is not None
    return is_amount and metric.reads == "outcome" and metric.goal == "decrease"


def describes_visits(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric says how good a visit is, like a success rate or a latency, rather than adding up.

    Such a metric means the same on a unit's tenth day as on its first. So does a ratio of two sums of one event.
    """
    if isinstance(metric, RatioMetric):
        sources = {(part.kinds_and_events, part.table) for part in metric.parts}
        return len(sources) == 1 and all(part.aggregate in {"sum", "count"} for part in metric.parts)
    return metric.missing is None and metric.aggregate not in {"sum", "count", "happened"}


def grows_with_visits(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric describes a visit, but further visits move it one way, like "failed at least once"."""
    return isinstance(metric, Metric) and describes_visits(metric) and aggregate_traits(metric.aggregate).grows


def counts_every_unit(metric: Metric | RatioMetric) -> bool:
    """Return whether a metric is an average over all units, in which those without events count as 0."""
    return isinstance(metric, Metric) and metric.missing == 0


def declares_missing(metric: Metric) -> bool:
    """Return whether the value of a unit without events is certain, so that no event is taken for lost."""
    return metric.missing is not None and not metric.presumes_zero


def is_unknown_without_field(metric: Metric) -> bool:
    """Return whether a sum is unknown, rather than 0, for a unit whose events all lack the field: an unpriced cost."""
    return metric.presumes_zero and is_expense(metric)


def doubts_free_calls(metric: Metric) -> bool:
    """Return whether a cost of 0 beside output tokens is doubted. Gateways report 0 for calls without a price."""
    return metric.reads == "outcome" and call_field(metric.field) == COST_FIELD and not is_declared_free(metric)


def is_declared_free(metric: Metric) -> bool:
    """Return whether the flag file says that an expense may really be 0."""
    return metric.default == 0 if metric.per_call else declares_missing(metric)


def free_fix(metric: Metric) -> str:
    """Return the addition to a metric after which it `is_declared_free`. A metric of single calls has no `missing`."""
    return "default: 0" if metric.per_call else "missing: 0"


def counts_absent_field_as_zero(metric: Metric) -> bool:
    """Return whether a unit whose events all lack the metric's field has the value 0."""
    return metric.field is not None and metric.missing == 0 and not is_unknown_without_field(metric)


def is_expected_per_request(metric: Metric) -> bool:
    """Return whether a metric may need an event for every request, as a sum of costs or a safety check does."""
    return metric.aggregate == "sum" or metric.reads == "guardrail"


def omissible_field(metric: Metric) -> str | None:
    """Return the field whose false or 0 a metric needs: its `field`, or that of `where: {solved: false}` in a count."""
    if metric.reads != "outcome":
        return None
    if needs_usage(metric) or call_field(metric.field) == COST_FIELD:  # an absent cost or usage is unknown, and not 0
        return None
    if aggregate_traits(metric.aggregate).reads_values:
        return metric.field
    return None if metric.field else filtered_as_false(metric)


def filtered_as_false(metric: Metric) -> str | None:
    """Return the field that a metric's `where` requires to be false or 0, if any."""
    conditions = (condition for condition in metric.where if condition.needs_field and condition.numbers == (0,))
    return next((condition.field for condition in conditions), None)


def filter_fix(metric: Metric) -> str:
    """Return the edit of a flag file after which the field that is `filtered_as_false` may also be absent."""
    return f"write {filtered_as_false(metric)}: [0, null] in the where of the metric {metric.name}"


def may_ignore_zeros(metric: Metric) -> bool:
    """Return whether a metric would be wrong if the service left out false and 0, or the events that report them.

    A sum, `max` or `any` with `missing: 0` is right even then.
    """
    traits = aggregate_traits(metric.aggregate)
    needs_no_zeros = traits.reads_values and traits.reduction.trend == "rises" and counts_absent_field_as_zero(metric)
    return omissible_field(metric) is not None and not needs_no_zeros


def reads_yes_or_no(metric: Metric) -> bool:
    """Return whether a metric takes each value of a field for a yes or a no."""
    return metric.kind == "proportion" and metric.field is not None and aggregate_traits(metric.aggregate).reads_values


def counts_single_yes(metric: Metric) -> bool:
    """Return whether a metric takes one answer per unit, and reads none as no, as is right for a signup."""
    return metric.missing == 0 and aggregate_traits(metric.aggregate).is_ordered


def is_declared_optional(metric: Metric) -> bool:
    """Return whether a metric has `where: {FIELD: {not: null}}`, which says that an absent value is unknown."""
    return Condition.of(value_field(metric), {"not": None}) in metric.where


def optional_fix(metric: Metric) -> str:
    """Return the addition to a metric after which it `is_declared_optional`."""
    return f"where: {{{value_field(metric)}: {{not: null}}}}"


def value_field(metric: Metric) -> str:
    """Return the name by which a metric's `where` reads the metric's own value."""
    return metric.field or filtered_as_false(metric) or "value"


def omission_fix(metric: Metric, value: int = 0) -> str:
    """Return the edit of a flag file after which a metric reads an absent field as `value`."""
    if metric.field:
        return f"add default: {value} to the metric {metric.name}"
    return filter_fix(metric)


def omitted_false_fix(metric: Metric) -> str:
    """Return the `omission_fix`, and the edit for events that lack the field because they report no result.

    For example, a user has two page views and a purchase. A default would turn that buyer into a third of a buyer.
    """
    if metric.field is None or aggregate_traits(metric.aggregate).reduction.trend == "rises":
        return omission_fix(metric)
    return f"{omission_fix(metric)}; but if one yes per unit is all that counts, {_per_unit_fix(metric, 0)}"


def absent_event_fix(metric: Metric, value: int) -> str:
    """Return the edit of a flag file after which a unit without the metric's event has `value`."""
    return _per_unit_fix(metric, value) if metric.per_call else f"set missing: {value} in the metric {metric.name}"


def _per_unit_fix(metric: Metric, missing: int) -> str:
    fix = f"set aggregate: {'all' if missing else 'any'} and missing: {missing} in the metric {metric.name}"
    return f"{fix}, and remove its minimumWindow" if metric.minimum_window_us else fix


def silence_counts_as_gap(metric: Metric, *, has_cleared: bool) -> ControlAndCandidate[bool]:
    """Return for each variation whether a time without rows is missing data, rather than a real result.

    `has_cleared` is whether the source has ever reported a 0 or `false`. A guardrail that never did so reports only
    harm, so its silence is a result.
    """
    if metric.missing is None:
        return ControlAndCandidate(control=True, candidate=True)
    if metric.reads == "guardrail" and not has_cleared:
        return ControlAndCandidate(control=False, candidate=False)
    return ControlAndCandidate(
        metric.goal == "increase", metric.goal == "decrease"
    )  # only a silence that would favour the candidate is a gap
