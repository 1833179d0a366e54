"""Finds a field whose false or 0 the service seems to leave out, as Go's `omitempty` and Protobuf's JSON do.

Events without the field do not count, so 75% and 62% solved tasks both look like 100%. A field that is only ever true
is therefore useless. A number that is never 0 may instead be optional, like a rating. It is in doubt only if reading
the absent values as 0 would make the candidate worse by more than the margin.

A service may also leave out the whole event: one that is sent only on a purchase shows 10% and 8% of buyers as 100%.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.margins import DEFAULT_MARGIN
from contracts.metrics.traits import counts_single_yes, is_declared_optional
from contracts.wire.spellings import call_field
from readout.decide.comparison import MetricComparison, declared_margin
from readout.decide.optional_values import response_rates
from readout.observed import FieldUse, MetricStats, SamplePair
from readout.statistics import proportions_differ
from readout.thresholds import COMPLETE_SHARE, EXPECTED_SHARE, MIN_UNITS_FOR_ABSENCE

_MAX_IGNORED_SHARE: Final = 1 - COMPLETE_SHARE
_UNITS_OF_TIME: Final = frozenset({"ms", "s", "min", "h"})


@dataclass(frozen=True, slots=True)
class Omission:
    """A field that is often absent, and is never false or 0; or never true, although true is good."""

    metric: Metric
    """The metric that reads the field. It may be a part of a ratio."""
    left_out: Literal["false", "true", "zero"]
    use: ControlAndCandidate[FieldUse]
    only_in: int | None = None
    """The index of the variation without zeros, if the other variation has some."""

    @property
    def is_certain(self) -> bool:
        """Whether the field has been seen so often that chance does not explain why it is never false."""
        return sum(use.with_field for use in self.use) >= MIN_UNITS_FOR_ABSENCE

    @property
    def spoils_figure(self) -> bool:
        """Whether the metric ignores every no, or every yes."""
        return self.left_out != "zero" and not self.is_conversion

    @property
    def is_conversion(self) -> bool:
        """Whether units say yes at most once, as for a signup, and the metric is the share of units who have."""
        is_once_per_unit = all(
            use.with_repeats is not None and use.with_repeats <= _MAX_IGNORED_SHARE * use.with_field for use in self.use
        )
        return self.may_be_intended and counts_single_yes(self.metric) and is_once_per_unit

    @property
    def may_be_intended(self) -> bool:
        """Whether `missing: 0` makes the figure the share of units with any yes, in both variations."""
        has_missing = self.metric.field is not None and self.metric.missing == 0
        return self.left_out == "false" and self.only_in is None and has_missing

    def may_hide_harm(self, metric: Metric | RatioMetric, comparison: MetricComparison, alpha: float) -> bool:
        """Return whether the absent values, read as 0, would move the candidate beyond the margin of the metric.

        For example, both variations have a mean of 2 errors, but in 10% and 30% of their events. That is 0.2 against
        0.6. A duration is never in doubt: it is absent because nothing was timed.
        """
        if self.is_conversion:
            return False

        summary = comparison.pair.control.summary
        if summary is None or comparison.effect is None or self.metric.measured_in in _UNITS_OF_TIME:
            return False
        if not proportions_differ([round(use.ignored) for use in self.use], [use.units for use in self.use], alpha):
            return False

        control, candidate = (summary.value * (1 - use.ignored_share) for use in self.use)
        is_denominator = self.metric != metric.parts[0]
        loss = candidate - control if (metric.goal == "decrease") != is_denominator else control - candidate
        return loss > comparison.margin.in_unit_of(control)


def find_metrics_sent_for_no(
    metrics: Collection[Metric | RatioMetric], stats: Mapping[str, MetricStats]
) -> frozenset[str]:
    """Return the names of the metrics whose event is also sent for a no, as `solved: false` shows for `task_done`."""
    readers = [metric for metric in metrics if _reads_both_answers(metric.parts[0], stats[metric.name])]
    return frozenset(
        metric.name
        for metric in metrics
        if any(_shows_no(reader, stats[reader.name].overall, metric.parts[0]) for reader in readers)
        and not _is_worse_per_unit(metric, stats[metric.name].overall)
    )


def _is_worse_per_unit(metric: Metric | RatioMetric, pair: SamplePair) -> bool:
    """Return whether the candidate would look worse if each unit without the event were a no.

    For example, 10% and 8% of the units have a `purchase`. Its `gift: false` does not make that a passed check.
    """
    is_cost_per_event = metric.goal == "decrease" and metric.kind != "proportion"  # such as `attempts: 1`
    if is_cost_per_event or not all(sample.units for sample in pair):
        return False

    with_event = [sample.units_with_rows for sample in pair]
    control, candidate = (sample.units_with_rows / sample.units for sample in pair)
    loss = control - candidate if metric.goal == "increase" else candidate - control
    margin = declared_margin(metric)
    if margin is None and proportions_differ(with_event, [sample.units for sample in pair]):
        return loss > 0
    return loss > (margin or DEFAULT_MARGIN).in_unit_of(control)


def _shows_no(reader: Metric | RatioMetric, pair: SamplePair, metric: Metric) -> bool:
    """Return whether a no that `reader` finds shows that the event of `metric` is not itself a yes.

    If few units have the event, a purchase with `annual: false` looks like a task with `solved: false`. The flag file
    then decides: `any` asks whether something happened, and `all` is a check. Other aggregates need the primary metric.
    """
    if metric.reads != "outcome" or not metric.reads_any(reader.parts[0].kinds_and_events):
        return False
    if any(condition.needs_field and condition not in reader.parts[0].where for condition in metric.where):
        return False  # `where: {type: purchase}` may select only the events that are a yes
    if all(sample.units_with_rows >= EXPECTED_SHARE * sample.units for sample in pair):
        return True
    return metric.aggregate == "all" or (reader.role == "primary" and metric.aggregate not in {"any", "max"})


def _reads_both_answers(metric: Metric, stats: MetricStats) -> bool:
    if metric.reads != "outcome" or metric.table:
        return False
    if uses := stats.field_use.get(metric.name):
        return any(use.with_zero and use.with_one for use in uses)

    reads_answer = metric.kind == "proportion" if metric.field else bool(metric.where)
    return reads_answer and any(0 < sample.units_with_zero < sample.units_with_rows for sample in stats.overall)


def find_only_answer(
    metric: Metric | RatioMetric, stats: MetricStats, pair: SamplePair, sent_for_no: Collection[str]
) -> int | None:
    """Return 1 if the metric's event seems to be sent only for a yes, and 0 if only for a no, and the metric misses it.

    All values are then the same, and units without a failed request have none. A sampled check that always passes
    looks the same, unless the flag file declares it optional. A check that never finds harm is not in doubt.
    """
    part = metric.parts[0]
    is_incomplete = any(
        sample.summary and min(rate, sample.units_with_rows / sample.units) + sample.failed_share < COMPLETE_SHARE
        for sample, rate in zip(pair, response_rates(pair), strict=True)
    )
    if not is_incomplete or is_declared_optional(part) or call_field(part.field) == "modelCalls":
        return None

    answer = _common_answer(metric, stats, pair)
    is_absence_read_as_other = metric is part and part.missing not in {None, answer}
    finds_no_harm = answer == 0 and metric.goal == "decrease"
    always_passes = answer == 1 and metric.name in sent_for_no
    return None if is_absence_read_as_other or finds_no_harm or always_passes else answer


def _common_answer(metric: Metric | RatioMetric, stats: MetricStats, pair: SamplePair) -> int | None:
    """Return 1 if all events of a metric say yes, 0 if all say no, and otherwise None."""
    samples = [sample for sample in pair if sample.units_with_rows]
    if not samples:
        return None

    if uses := stats.field_use.get(metric.name):
        has_yes = any(use.with_one for use in uses)
        has_no = any(use.with_zero for use in uses)
        has_amounts = any(use.with_amount for use in uses)
        return None if has_amounts or has_yes == has_no else int(has_yes)

    # Without counts of single events, as for a table or a ratio, the units' values must show it.
    if all(sample.units_with_zero == sample.units_with_rows for sample in samples):
        return 0
    is_always_one = all(sample.summary and sample.summary.value == 1 for sample in samples)
    return 1 if is_always_one and metric.kind != "quantile" else None


def find_omissions(metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Omission]:
    """Yield each part of a metric whose field has values but no zeros, in both variations or in one."""
    for part in metric.parts:
        if (pair := stats.field_use.get(part.name)) and (omission := _find_omission(part, pair)):
            yield omission


def _find_omission(metric: Metric, pair: ControlAndCandidate[FieldUse]) -> Omission | None:
    left_out: Literal["false", "zero"] = "zero" if any(use.with_amount for use in pair) else "false"
    # A count with `where: {solved: false}` reads a false as 1.
    has_zeros = [bool(use.with_zero if metric.field else use.with_one) for use in pair]
    is_often_absent = any(use.ignored_share > _MAX_IGNORED_SHARE for use in pair)
    if not any(has_zeros):
        has_values = any(use.with_field for use in pair)
        return Omission(metric, left_out, pair) if has_values and is_often_absent else None
    if all(has_zeros):
        has_only_zeros = not any(use.with_one or use.with_amount for use in pair)
        is_never_good = has_only_zeros and metric.goal == "increase"
        return Omission(metric, "true", pair) if is_never_good and is_often_absent else None

    # If only one variation's code leaves out zeros, its events lack the field more often than the other's.
    side = has_zeros.index(False)
    extra_share = pair[side].ignored_share - pair[1 - side].ignored_share
    is_omitted = extra_share > _MAX_IGNORED_SHARE and pair[side].with_field >= MIN_UNITS_FOR_ABSENCE
    return Omission(metric, left_out, pair, only_in=side) if is_omitted else None
