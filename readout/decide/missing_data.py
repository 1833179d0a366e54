"""Finds data that one variation lacks and the other has, and bounds the bias that this can cause.

This is a worst-case sensitivity analysis for differential attrition. Missing values may be the bad ones, so the values
that remain can make a broken candidate look good. The variation with more data shows how much data the other variation
should have.

For example, all of control's units report whether they were resolved, but only 90% of the candidate's units do. Of
those, 80% were resolved. The candidate's true rate is between 72%, if no missing unit was resolved, and 82%, if all
were. So `down` is 0.08 and `up` is 0.02. The candidate is better only if its whole interval is more than 8 points above
control, and worse only if it is still worse after adding 2 points.

Optional values, such as ratings, are treated differently: a change in the response rate can prevent a win, but never
excuses harm.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.metrics.traits import (
    NEARLY_ALL_SHARE,
    declares_missing,
    is_declared_free,
    is_expected_per_request,
    is_expense,
    is_unknown_without_field,
)
from readout.decide.optional_values import is_optional
from readout.observed import EMPTY_SAMPLE, MetricSample, SamplePair
from readout.statistics import proportions_differ, rates_differ
from readout.thresholds import (
    COMPLETE_SHARE,
    EXPECTED_SHARE,
    MAX_EXPOSURE_GAP,
    MIN_UNITS_FOR_ABSENCE,
    WORST_CASE_DEVIATIONS,
)

_ROUNDING_ERROR: Final = 1e-9

MissingKind = Literal[
    "events",  # all events of the metric
    "reports",  # some results of a check that should report on every unit
    "values",  # the values of some units
    "zeros",  # the events of some units, whose sum counts as 0
    "rare_events",  # like `zeros`, if only some units have the event anyway
    "outcomes",  # the values of some units whose requests were answered
    "fields",  # the metric's field in some events
    "calls",  # the events of some calls
    "amounts",  # any value other than 0
    "ids",  # the attribute that names the metric's unit, such as the customer
    "exposures",  # the exposures of some units
    "responses",  # optional values, such as ratings
]


class DataShares(NamedTuple):
    """The share of the data that a variation has, and the share to expect, judging by the other variation."""

    actual: float
    expected: float

    @property
    def gap(self) -> float:
        return self.expected - self.actual

    @property
    def missing(self) -> float:
        """The share of the expected data that is missing: 0.25 for an actual 60% and an expected 80%."""
        return 1 - self.actual / self.expected


class _Bounds(NamedTuple):
    """How far a variation's true value may be above and below its observed value."""

    up: float
    down: float


_UNBOUNDED: Final = _Bounds(math.inf, math.inf)


@dataclass(frozen=True, slots=True)
class MissingData:
    """A kind of data that one variation lacks significantly more often than the other variation."""

    kind: MissingKind
    is_of_candidate: bool
    shares: DataShares
    bounds: _Bounds
    """For the value of the incomplete variation."""
    selection_bias: float = math.inf
    """For `ids`: by how much it may flatter the candidate that other people have an ID."""

    @property
    def pauses_release(self) -> bool:
        """Whether the release pauses, rather than waits, if the metric has no good verdict in the worst case."""
        if self.kind == "exposures":
            return self.shares.gap > MAX_EXPOSURE_GAP
        return self.is_of_candidate and self.kind not in {"responses", "rare_events"}

    def max_favourable_bias(self, goal: str) -> float:
        """Return by how much the missing data may make the candidate look better than it is."""
        if self.kind == "ids":
            return self.selection_bias
        return self.bounds.down if self._higher_favours_candidate(goal) else self.bounds.up

    def max_adverse_bias(self, goal: str) -> float:
        """Return by how much the missing data may make the candidate look worse than it is."""
        if self.kind == "responses":  # harm among the users who respond is real harm
            return 0.0
        return self.bounds.up if self._higher_favours_candidate(goal) else self.bounds.down

    def _higher_favours_candidate(self, goal: str) -> bool:
        """Return whether a higher value in the incomplete variation makes the candidate look better."""
        return self.is_of_candidate == (goal == "increase")


def find_missing_data(
    pair: SamplePair, metric: Metric | RatioMetric, alpha: float, exposed: ControlAndCandidate[float]
) -> list[MissingData]:
    """Return the data that either variation lacks.

    `alpha` is the false positive rate of each test. `exposed` is the share of each variation's units with an exposure.
    """
    control = _CompletenessCheck(metric, alpha, pair.control, reference=pair.candidate, is_candidate=False)
    candidate = _CompletenessCheck(metric, alpha, pair.candidate, reference=pair.control, is_candidate=True)
    return [
        *control.check_metric(),
        *control.check_exposures(DataShares(exposed.control, exposed.candidate)),
        *candidate.check_metric(),
        *candidate.check_exposures(DataShares(exposed.candidate, exposed.control)),
    ]


def with_equal_event_rates(pair: SamplePair) -> SamplePair:
    """Return the samples of a sum as if both variations had events for control's share of the units."""
    rate = pair.control.units_with_rows / pair.control.units

    def of_amounts(sample: MetricSample) -> MetricSample:
        if sample.summary is None or not sample.units_with_rows:
            return EMPTY_SAMPLE
        share = sample.units_with_rows / sample.units
        mean = sample.summary.value / share
        variance = max((sample.summary.variance + sample.summary.value**2) / share - mean**2, 0)
        summary = SummaryStats(round(sample.summary.count * share), rate * mean, rate**2 * variance)
        return MetricSample(summary, sample.units_with_rows, sample.units_with_rows, value_share=1)

    return ControlAndCandidate(*map(of_amounts, pair))


@dataclass(frozen=True, slots=True)
class _CompletenessCheck:
    """Checks the `sample` of one variation, using the other variation's sample as the `reference`."""

    metric: Metric | RatioMetric
    alpha: float
    sample: MetricSample
    reference: MetricSample
    is_candidate: bool

    def check_metric(self) -> Iterator[MissingData]:
        """Yield each kind of data for the metric that this variation lacks significantly more often than the other."""
        yield from self._check_ids()
        if not self.sample.units or not self.reference.units:
            return

        yield from self._check_events() if self._has_default_value else self.check_values()
        yield from self._check_presumed_zeros()
        yield from self._check_fields()
        yield from self._check_calls()
        yield from self._check_amounts()
        if isinstance(self.metric, RatioMetric):
            yield from self._check_ratio_parts()

    def check_exposures(self, exposed: DataShares) -> Iterator[MissingData]:
        """Look for units that are outside the test because this variation did not publish their exposures."""
        unexplained_gap = exposed.gap - self._shared_loss  # random losses in both variations explain the rest
        if exposed.gap > MAX_EXPOSURE_GAP:  # too many units are missing to bound their effect
            yield self._report("exposures", exposed, _UNBOUNDED)
        elif unexplained_gap > 0:
            yield self._report("exposures", exposed, self._bound_missing_units(unexplained_gap / exposed.expected))

    def _check_ids(self) -> Iterator[MissingData]:
        """Look for assigned units that do not name the metric's unit, such as their customer.

        The variations then compare different kinds of people. For example, a candidate that deters all but the keenest
        visitors from signing up has more revenue per account.
        """
        with_id, units = self.sample.identified
        reference_with_id, reference_units = self.reference.identified
        shares = DataShares(with_id / max(units, 1), reference_with_id / max(reference_units, 1))
        if shares.gap > 0 and proportions_differ([with_id, reference_with_id], [units, reference_units], self.alpha):
            missing = self._report("ids", shares, self._bound_missing_units(shares.missing))
            yield missing if self.is_candidate else replace(missing, selection_bias=self._bound_extra_ids(shares))

    def _bound_extra_ids(self, shares: DataShares) -> float:
        """Return by how much a candidate may be flattered by having more accounts than control.

        More accounts, each with more revenue, are more revenue per visitor, whoever the additional people are. But they
        may dilute a cost: with 25% more accounts, a mean of 8 may be 10 among the accounts that control has too.
        For an average, such as a rating, control is assumed to lack the accounts with the best values.
        """
        metric = self.metric
        control = self.sample
        candidate = self.reference
        if not isinstance(metric, Metric) or metric.quantile or metric.per_call:
            return math.inf
        if candidate.summary is None or not shares.actual or control.may_be_negative or candidate.may_be_negative:
            return math.inf

        control_ids, control_visitors = control.identified
        candidate_ids, candidate_visitors = candidate.identified
        relative_error = math.sqrt((1 - shares.actual) / control_ids + (1 - shares.expected) / candidate_ids)
        max_growth = shares.expected / shares.actual * (1 + WORST_CASE_DEVIATIONS * relative_error)
        if metric.goal != "increase":
            return candidate.summary.value * (max_growth - 1)

        accounts = DataShares(control.units / control_visitors, candidate.units / candidate_visitors)
        if accounts.gap < 0:
            return math.inf
        if metric.missing == 0 or aggregate_traits(metric.aggregate).reduction.trend == "rises":
            return 0.0

        # If few accounts give a rating, the additional accounts may give most of the ratings.
        values = DataShares(accounts.actual * control.value_share, accounts.expected * candidate.value_share)
        return self._bound_missing_units(max(1 - 1 / max_growth, values.missing)).up

    def check_values(self) -> Iterator[MissingData]:
        """Look for units without a value.

        Values that control lacks because of failed calls do not count as missing. The candidate gets no such allowance.
        """
        values, units = _count_values_and_units(self.sample)
        reference_values, reference_units = _count_values_and_units(self.reference)

        shares = DataShares(self.sample.value_share, self.reference.value_share)
        excused = 0 if self.is_candidate else self._extra_failures
        gap = shares.gap - excused - self._shared_loss  # also excused: random losses that hit both variations
        unit_counts = [units, reference_units]
        if gap > _ROUNDING_ERROR and proportions_differ([values, reference_values], unit_counts, self.alpha):
            missing = self._report("values", shares, self._bound_missing_units(gap / shares.expected))
            yield from self._allow_for_optional_values(missing)
        elif self.is_candidate:
            yield from self._check_outcomes()

    def _check_outcomes(self) -> Iterator[MissingData]:
        """Look for lost outcomes of the candidate that control's failed calls would hide.

        For example, both variations lack 5% of their values. In control, the calls of those units failed. The
        candidate's calls never fail, so it should have all its values.
        """
        control = self.reference
        if control.value_share + control.unserved_share < COMPLETE_SHARE:  # control also lacks values without a failure
            return

        # Control's units whose requests all failed (`unserved_share`) would have had a value in the candidate.
        avoided_failures = max(control.unserved_share - self.sample.failed_share, 0)
        shares = DataShares(self.sample.value_share, control.value_share + avoided_failures)
        gap = shares.gap - self._shared_loss

        values, units = _count_values_and_units(self.sample)
        _, control_units = _count_values_and_units(control)
        expected_values = round(shares.expected * control_units)
        if gap > _ROUNDING_ERROR and proportions_differ([values, expected_values], [units, control_units], self.alpha):
            yield self._report("outcomes", shares, self._bound_missing_units(gap / shares.expected))

    def _check_events(self) -> Iterator[MissingData]:
        """Look for lost events of a metric that has a default value (`missing`).

        Every unit has a value for such a metric, so this compares the shares of units that have an event.
        """
        with_events = [self.sample.units_with_rows, self.reference.units_with_rows]
        units = [self.sample.units, self.reference.units]
        shares = DataShares(
            self.sample.units_with_rows / self.sample.units, self.reference.units_with_rows / self.reference.units
        )

        if not self.sample.units_with_rows:
            # If the events report harm, a variation without any events may simply have caused no harm.
            may_be_harmless = self._reads_guardrail or (self.metric.goal == "decrease" and not self.is_candidate)
            expects_events = self._should_report_every_unit or not may_be_harmless
            if expects_events and rates_differ(with_events, units, self.alpha):
                yield self._report("events", shares, _UNBOUNDED)
            return

        gap = shares.gap - self._extra_failures  # a failed call has no answer to check
        if (
            self._should_report_every_unit
            and gap > _ROUNDING_ERROR
            and proportions_differ(with_events, units, self.alpha)
        ):
            worst_value = 1.0 if self.metric.kind == "proportion" else self._worst_case_total / shares.expected
            # The units without a report count as unharmed, so the true value can only be higher.
            yield self._report("reports", shares, _Bounds(up=gap * worst_value, down=0))

    def _check_presumed_zeros(self) -> Iterator[MissingData]:
        """Look for zeros of a sum that may be lost events, unless the flag file declares that they are real.

        For example, all of control's units have a cost, but only 70% of the candidate's. A lost cost would look like a
        saving, so these units count as missing values.
        """
        if not isinstance(self.metric, Metric) or not self.metric.presumes_zero:
            return
        if self.sample.value_share < self.reference.value_share:  # some units' events lack the field
            yield from self.check_values()

        sample, reference = map(_with_zeros_as_missing, (self.sample, self.reference))
        control, candidate = (reference, sample) if self.is_candidate else (sample, reference)
        if control.value_share < EXPECTED_SHARE and candidate.value_share < NEARLY_ALL_SHARE:
            yield from self._check_rare_events(sample, reference)
            return

        usual_total = max(abs(side.summary.value) / side.value_share for side in (sample, reference) if side.summary)
        for missing in replace(self, sample=sample, reference=reference).check_values():
            # These bounds are distances from the usual total, but the figure has 0 for the missing units.
            shift = missing.shares.gap * usual_total
            up, down = missing.bounds
            bounds = _Bounds(up + shift, down + shift if sample.may_be_negative else 0)
            yield replace(missing, kind="responses" if missing.kind == "responses" else "zeros", bounds=bounds)

    def _check_rare_events(self, sample: MetricSample, reference: MetricSample) -> Iterator[MissingData]:
        """Look for a candidate that gains by having fewer units with an event, and give those units the usual amount.

        For example, it resolves tickets for 40% of its users instead of 60%, and so needs fewer minutes in total.
        With the usual amount, it is no faster. Fewer refunds are then as good, but not better.
        """
        shares = DataShares(sample.value_share, reference.value_share)
        with_events, units = zip(*map(_count_values_and_units, (sample, reference)), strict=True)
        if not self.is_candidate or shares.gap <= 0 or not proportions_differ(with_events, units, self.alpha):
            return

        usual_total = next(side.summary.value / side.value_share for side in (sample, reference) if side.summary)
        shift = shares.gap * usual_total
        missing = self._report("rare_events", shares, _Bounds(up=max(shift, 0), down=max(-shift, 0)))
        if missing.max_favourable_bias(self.metric.goal):
            yield missing

    def _check_fields(self) -> Iterator[MissingData]:
        """Look for events without the metric's field. A sum with missing terms looks like a small sum.

        Fields that control lacks because of failed calls are excused. A cost or a time is never optional.
        """
        extra_failures = max(self.sample.excused_field_share - self.reference.excused_field_share, 0)
        excused = 0 if self.is_candidate else extra_failures
        shares = DataShares(1 - self.sample.missing_field_share + excused, 1 - self.reference.missing_field_share)
        may_lack_field = (
            isinstance(self.metric, Metric) and self._has_default_value and not is_unknown_without_field(self.metric)
        )
        expects_field = not may_lack_field or shares.expected >= EXPECTED_SHARE

        with_events = [self.sample.units_with_rows, self.reference.units_with_rows]
        without_field = [round((1 - share) * count) for share, count in zip(shares, with_events, strict=True)]
        if not (expects_field and shares.gap > 0 and proportions_differ(without_field, with_events, self.alpha)):
            return

        missing = self._report("fields", shares, self._bound_missing_readings(shares.missing))
        if any(map(is_expense, self.metric.parts)):
            yield missing
        else:
            yield from self._allow_for_optional_values(missing)

    def _check_calls(self) -> Iterator[MissingData]:
        """Look for a variation that publishes an event for a unit's first call, but not for its later calls.

        This applies only if the other variation has an event for each call.
        """
        is_per_request = all(map(is_expected_per_request, self.metric.parts))
        is_missing_declared = isinstance(self.metric, Metric) and declares_missing(self.metric)
        expects_events = self._should_report_every_unit or not is_missing_declared
        if not is_per_request or not expects_events:
            return
        if not self.sample.later_call_share or not _has_event_per_call(self.reference):
            return

        samples = (self.sample, self.reference)
        later_calls = [round(sample.later_call_share * sample.units_with_rows) for sample in samples]
        without_event = [round(sample.missing_event_share * sample.units_with_rows) for sample in samples]
        reported = DataShares(*(1 - sample.missing_event_share / sample.later_call_share for sample in samples))

        # A small gap is tolerated: if outcomes are slower, the end of the window cuts off a few more of them.
        is_large_gap = reported.actual < EXPECTED_SHARE * reported.expected
        if is_large_gap and proportions_differ(without_event, later_calls, self.alpha):
            missing_share = self.sample.later_call_share * reported.gap
            yield self._report("calls", reported, self._bound_missing_readings(missing_share))

    def _check_amounts(self) -> Iterator[MissingData]:
        """Look for a cost or a time that is always 0. Without token counts, only this shows a missing price."""
        if not isinstance(self.metric, Metric) or is_declared_free(self.metric):
            return
        is_amount = self.metric.kind != "proportion" and not self.metric.where
        zero_looks_good = self.is_candidate and self.metric.goal == "decrease"
        has_enough_units = min(self.sample.units_with_rows, self.reference.units_with_rows) >= MIN_UNITS_FOR_ABSENCE
        if not (is_amount and zero_looks_good and has_enough_units):
            return

        is_always_zero = self.sample.units_with_zero == self.sample.units_with_rows
        reference_has_amounts = 1 - self.reference.units_with_zero / self.reference.units_with_rows >= COMPLETE_SHARE
        if is_always_zero and reference_has_amounts:
            yield self._report("amounts", DataShares(0, 1), _UNBOUNDED)

    def _check_ratio_parts(self) -> Iterator[MissingData]:
        """Check the numerator and the denominator of a ratio separately."""
        # A unit without a numerator or denominator has no ratio either, which the check of the whole ratio finds.
        ignored_kinds = {"values", "outcomes", "responses"}
        sources = {(part.kinds_and_events, part.table) for part in self.metric.parts}
        if len(sources) == 1:
            # Both parts read the same events, so their ratio does not depend on how many events there are.
            ignored_kinds |= {"reports", "calls", "rare_events"}

        parts = zip(self.metric.parts, self.sample.parts, self.reference.parts, strict=False)
        for index, (part, sample, reference) in enumerate(parts):
            # A ratio divides the units' totals, so each part is checked as a mean per unit.
            per_unit = replace(part, kind="mean", quantile=None) if part.per_call or part.quantile else part
            check = replace(self, metric=per_unit, sample=sample, reference=reference)
            for missing in check.check_metric():
                if missing.kind not in ignored_kinds:
                    bounds = self._bound_ratio(missing.bounds, is_numerator=index == 0)
                    yield self._report(missing.kind, missing.shares, bounds)

    def _allow_for_optional_values(self, missing: MissingData) -> Iterator[MissingData]:
        """Yield the missing data: unchanged, or with the kind `responses` if the value is optional, like a rating.

        Yield nothing if the candidate merely gets more responses than control, such as ratings from 12% of units
        instead of 8%. That is still reported if nearly all of its units respond, or if the responses are expenses.
        """
        actual, expected = missing.shares
        rates = ControlAndCandidate(expected, actual) if self.is_candidate else ControlAndCandidate(actual, expected)
        if not is_optional(self.metric, rates):
            yield missing
        elif self.is_candidate or rates.candidate >= NEARLY_ALL_SHARE or self._sums_expenses:
            yield replace(missing, kind="responses")

    def _report(self, kind: MissingKind, shares: DataShares, bounds: _Bounds) -> MissingData:
        return MissingData(kind, self.is_candidate, shares, bounds)

    def _bound_missing_units(self, missing_share: float) -> _Bounds:
        """Return how far the variation's true value may be off if this share of its units lack a value.

        The missing values are assumed to be extreme: 0 or 1 for a proportion, and three standard deviations away for a
        mean. For example, with a rate of 80% and 10% missing, the true rate may be 2 points higher or 8 points lower.
        """
        if self.sample.summary is None or self.reference.summary is None:
            return _UNBOUNDED

        value = self.sample.summary.value
        if self.metric.kind == "proportion":
            return _Bounds(up=missing_share * (1 - value), down=missing_share * value)

        deviation = math.sqrt(max(self.sample.summary.variance, self.reference.summary.variance))
        if quantile := self.metric.quantile:
            # The rank moves by the missing share. With 5% missing, a p95 may be above every observed value.
            root_odds = math.sqrt(quantile / (1 - quantile))
            up = missing_share * deviation * root_odds if missing_share < 1 - quantile else math.inf
            down = missing_share * deviation / root_odds if missing_share < quantile else math.inf
            return _Bounds(up, down)

        max_rise = max(WORST_CASE_DEVIATIONS * deviation, abs(value), abs(self.reference.summary.value))
        max_fall = max_rise if self.sample.may_be_negative else value  # otherwise the lowest possible value is 0
        return _Bounds(missing_share * max_rise, missing_share * max_fall)

    def _bound_missing_readings(self, missing_share: float) -> _Bounds:
        """Return how far the variation's value moves if its units lack this share of their readings."""
        bounds = self._bound_missing_units(missing_share)
        if self.metric.kind in {"proportion", "quantile"}:
            return bounds
        # The missing readings could add to a unit's total, so assume that they are extremely high.
        return _Bounds(up=missing_share * self._worst_case_total, down=bounds.down)

    def _bound_ratio(self, missing: _Bounds, *, is_numerator: bool) -> _Bounds:
        """Return how far a ratio moves, given how far missing data moves its numerator or its denominator."""
        numerator, denominator = (abs(part.summary.value) if part.summary else 0.0 for part in self.sample.parts)
        if not denominator or math.isinf(missing.up):
            return _UNBOUNDED
        if is_numerator:
            return _Bounds(missing.up / denominator, missing.down / denominator)

        # A smaller denominator raises the ratio, without limit if the denominator may be 0.
        value = numerator / denominator
        highest = numerator / (denominator - missing.down) if missing.down < denominator else math.inf
        lowest = numerator / (denominator + missing.up)
        return _Bounds(up=highest - value, down=value - lowest)

    @property
    def _extra_failures(self) -> float:
        """The share of units with a failed call and no data for the metric, in excess of the other variation's."""
        return max(self.sample.failed_share - self.reference.failed_share, 0)

    @property
    def _shared_loss(self) -> float:
        """The share of missing units that is explained by both variations losing events at the same rate.

        Suppose that 2% of all events are lost. A variation with one request per unit loses 2% of its units. A variation
        with five requests per unit loses almost no units; instead, some units have fewer or more events than calls.
        """
        if not _has_event_per_call(self.reference):
            return 0.0

        # Random losses hit outcomes (missing events) and exposures (extra events) alike, so the smaller share counts.
        visible_loss = min(self.sample.missing_event_share, self.sample.extra_event_share)
        reference_loss = min(self.reference.missing_event_share, self.reference.extra_event_share)

        # Only units with a single request can vanish entirely.
        single_request_share = 1 - self.sample.later_call_share / self.reference.later_call_share
        invisible_loss = min(reference_loss - visible_loss, reference_loss * single_request_share)
        return max(invisible_loss, 0)

    @property
    def _should_report_every_unit(self) -> bool:
        """Whether the metric reads a check that also reports when it finds no harm.

        A unit without a report was then not checked, and cannot be assumed to be unharmed.
        """
        mostly_reports_zero = 2 * self.reference.units_with_zero > self.reference.units_with_rows
        if not isinstance(self.metric, Metric) or not mostly_reports_zero:
            return False

        reported_share = self.reference.units_with_rows / self.reference.units
        if self.metric.goal == "decrease" and reported_share >= EXPECTED_SHARE:
            return True

        # A count with `where` also gives 0 for a report of another kind of harm. Its zeros therefore do not show that
        # the check reports harmless results.
        is_filtered_count = bool(self.metric.where) and not aggregate_traits(self.metric.aggregate).reads_values
        return self._reads_guardrail and not is_filtered_count

    @property
    def _worst_case_total(self) -> float:
        """A unit's total if all its readings were extreme, assuming a standard deviation equal to their mean."""
        summaries = [sample.summary for sample in (self.sample, self.reference) if sample.summary]
        return (1 + WORST_CASE_DEVIATIONS) * max((abs(summary.value) for summary in summaries), default=0)

    @property
    def _sums_expenses(self) -> bool:
        """Whether it is harmful in itself that more units have a value, as with refunds."""
        return isinstance(self.metric, Metric) and self.metric.aggregate == "sum" and is_expense(self.metric)

    @property
    def _has_default_value(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.missing is not None

    @property
    def _reads_guardrail(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.reads == "guardrail"


def _with_zeros_as_missing(sample: MetricSample) -> MetricSample:
    """Return the sample of a sum, in which only the units with rows or cache hits count as having a value."""
    share = (sample.units_with_rows + sample.cached_units) / sample.units
    if sample.summary is None or not share:
        return replace(sample, summary=None, value_share=0.0)
    count = round(sample.summary.count * share / sample.value_share)
    return replace(sample, summary=replace(sample.summary, count=count), value_share=share)


def _count_values_and_units(sample: MetricSample) -> tuple[int, int]:
    """Return the effective number of units with a value, and of all units."""
    if sample.summary is None or not sample.summary.count:
        return 0, sample.units
    return sample.summary.count, round(sample.summary.count / sample.value_share)


def _has_event_per_call(sample: MetricSample) -> bool:
    """Return whether units with several calls have about one event for each call."""
    if sample.later_call_share <= 0:
        return False
    mismatched_share = (sample.missing_event_share + sample.extra_event_share) / sample.later_call_share
    return 1 - mismatched_share >= EXPECTED_SHARE
