"""The list of second readings: other ways to understand the same data, each with the question that settles it. Pure.

Figures follow one stated rule. Where the data also allows another reading, a good verdict must hold under both. For
example, a bill with other tokens counts as a further call, but may be a gateway's copy. If the candidate is cheaper
only by the first reading, it waits, and the readout asks: "Does your gateway repeat calls?"

To add a reading, add a method to `SecondReadings.of_metric`, and its samples to `readout.observe.second_readings`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from contracts.flags import Contract, Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.margins import Margin
from contracts.metrics.traits import NEARLY_ALL_SHARE, reads_yes_or_no
from contracts.releases.commands import command
from contracts.text.formatting import count_of, share, verb_for
from contracts.text.one_line import shorten
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare, looks_worse
from readout.format import capitalize_first, join_names, moment, plain, shortlist
from readout.observed import (
    CandidateStats,
    DoubtedIds,
    MetricSample,
    MetricStats,
    ObservedRelease,
    SamplePair,
    value_or_zero,
)
from readout.result import ReasonCode
from readout.statistics import CANARY_HARM_LEVEL

DIFFERING_COPIES_FIX: Final = (
    "If so, publish them again with the outcome's timestamp and a higher evidence.version. If not, give each event its "
    "own eventId, such as a UUID"
)

_MAX_SHOWN_LENGTH: Final = 60  # characters of an ID


class Question(NamedTuple):
    """What a readout asks if a second reading gives another result."""

    rule: ReasonCode
    condition: str
    """Names the reading, as in "without the outages"."""
    text: str
    answers: str
    seen: str = ""
    """A sentence about the data that allows the reading."""

    def ask(self, result: str) -> str:
        """Return all sentences, given what the reading shows."""
        return f"{self.seen} {capitalize_first(self.condition)}, {result}. {self.text} {self.answers}".lstrip()


@dataclass(frozen=True, slots=True)
class SecondReading:
    """A metric under another reading of the data."""

    cause: str
    """The cause of a verdict that this reading withholds."""
    pair: SamplePair
    question: Question
    must_confirm: bool = True
    """Whether the reading must show the good verdict too. Otherwise it must only not look worse."""
    metric: Metric | RatioMetric | None = None
    """Set if the samples are of another kind of metric."""
    lost_contrast: float = 0.0

    def judge(self, metric: Metric | RatioMetric, criteria: ComparisonCriteria) -> SecondResult:
        metric = self.metric or metric
        comparison = compare(self.pair, metric, replace(criteria, contrast=criteria.contrast - self.lost_contrast))
        if self.must_confirm:
            return SecondResult(self, metric, comparison, comparison.finding)
        return SecondResult(self, metric, comparison, "open" if looks_worse(comparison, metric) else None)


class SecondResult(NamedTuple):
    """What a second reading shows."""

    reading: SecondReading
    metric: Metric | RatioMetric
    comparison: MetricComparison
    finding: IntervalFinding | None
    """None if the reading has no objection, and confirms nothing either."""


@dataclass(frozen=True)
class SecondReadings:
    """Lists the second readings of a candidate."""

    contract: Contract
    observed: ObservedRelease
    names: ControlAndCandidate[str]

    def of_metric(self, metric: Metric | RatioMetric, stats: MetricStats) -> list[SecondReading]:
        readings = (
            self._without_dominant_units,
            self._without_undeclared_splits,
            self._without_outages,
            self._per_unit,
            self.with_ids_overruled,
            self._with_other_bills,
            self._with_zeros,
            self._as_ratings,
            self._with_unitless_events,
            self._with_handovers,
            self._with_history,
            self._without_history,
        )
        return [reading for read in readings for reading in read(metric, stats)]

    def handover_question(self) -> Question:
        """Return the question about requests that end with another variation's model."""
        ran = {name: models for name, models in self._stats.calls.other_models.items() if models}
        edits = [f"models: [{', '.join(models)}] to the variation {name}" for name, models in ran.items()]
        return Question(
            "route",
            "with those requests as fallbacks",
            "Is that model only a helper, as for a title?",
            f"If so, add {join_names(edits)}. If not, publish fallbackUsed, and {self._restart}.",
            seen=f"Requests of {join_names(ran)} end with a call of another variation's model.",
        )

    @property
    def _stats(self) -> CandidateStats:
        return self.observed.candidates[self.names.candidate]

    def _without_dominant_units(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        for dominant in stats.dominant_units:
            part = f"{share(dominant.share)} of a variation's {dominant.whole}"
            if dominant.burst:
                part += f", most of it at {moment(dominant.burst)} UTC"
            may_cap = dominant.whole == "total" and metric.kind == "mean" and metric.goal == "increase"
            question = Question(
                "dominant",
                "without the dominant unit or customer",
                "Is it a bot or a test?",
                "If so, exclude its segment." + (" If not, a cap such as p99 limits its value." if may_cap else ""),
                seen=f"{capitalize_first(str(dominant))} {verb_for(1 + dominant.more, 'have')} {part}.",
            )
            yield SecondReading("dominant", dominant.others, question)

    def _without_undeclared_splits(self, _: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        periods = [period for period in self._stats.periods if period.is_declared is False]
        times = shortlist([f"{moment(period.from_)} to {moment(period.until)}" for period in periods])
        question = Question(
            "ambiguous",
            "without the periods of an undeclared split",
            "Was that split intended?",
            f"If so, correct the allocation. If not, {self._leave_out_time}.",
            seen=f"The split matches no declared allocation from {times} UTC.",
        )
        return _sampled("undeclared_split", stats, question)

    def _without_outages(self, _: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        times = shortlist([f"{moment(since)} to {moment(until)}" for since, until in self._stats.outages])
        question = Question(
            "failures",
            "without the outages",
            "Should that time be left out?",
            f"If so, {self._leave_out_time}.",
            seen=f"One variation had an outage from {times} UTC.",
        )
        return _sampled("outage", stats, question)

    def _per_unit(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        question = Question(
            "ambiguous",
            "when each unit has the same weight",
            "Should the units that have left keep their weight?",
            f"If so, set aggregate: mean in the metric {metric.name}.",
            seen="One variation's units leave sooner.",
        )
        return _sampled("attrition", stats, question)

    def with_ids_overruled(self, _: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        for doubted in self._stats.doubted_ids:
            yield from _sampled("doubted_ids", stats, self._ask_about_ids(doubted))

    def _with_other_bills(self, _: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        as_copies = Question(
            "ambiguous",
            "with the bills as copies",
            "Does your gateway repeat calls, and log no others?",
            "If so, add bills: copies to the flag. If not, add bills: mixed. Use further_calls if it repeats none.",
            seen="Some bills match no call that the service has reported, so they count as further calls.",
        )
        as_further_calls = Question(
            "ambiguous",
            "with those outcomes as further calls",
            "Does your gateway repeat calls?",
            "If so, add bills: mixed to the flag. If not, add bills: further_calls.",
            seen="Some call outcomes have the output tokens of another call of their request, so they count as copies.",
        )
        yield from _sampled("bills", stats, as_copies)
        yield from _sampled("equal_calls", stats, as_further_calls)

    def _with_zeros(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        """Only object, since the median of a rare sum is 0 in both variations, and never as good."""
        question = Question(
            "ambiguous",
            "with 0 for the units without an event",
            "Does no event mean 0?",
            f"If so, add missing: 0 to the metric {metric.name}. If not, add missing: null.",
        )
        return (replace(reading, must_confirm=False) for reading in _sampled("absent", stats, question))

    def _as_ratings(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        """Require the mean's confirmation if no unit says no, as with stars. The share says nothing then."""
        number, part = max(enumerate(metric.parts), key=lambda numbered: reads_yes_or_no(numbered[1]))
        edit = "kind: mean and aggregate: mean" if aggregate_traits(part.aggregate).is_boolean else "kind: mean"
        question = Question(
            "unfit",
            "as the mean of its numbers",
            "Are these ratings?",
            f"If so, set {edit} in the metric {part.name}. If not, add values: counts.",
            seen=f"The yes-or-no metric {part.name} gets numbers above 1, and each is a yes.",
        )
        control = stats.overall.control
        as_mean = metric if isinstance(metric, RatioMetric) else replace(metric, kind="mean", per_call=False)
        if metric.margin and value_or_zero(control):  # the mean is of the units that have a number
            with_number = control.units_with_rows / control.units / control.value_share
            relative_margin = metric.margin.in_unit_of(value_or_zero(control)) / abs(value_or_zero(control))
            relative_margin *= 1 if metric.margin.is_relative or control.parts else with_number
            as_mean = replace(as_mean, margin=Margin(relative_margin, is_relative=True))
        rated = control.parts[number] if control.parts else control
        has_no_noes = value_or_zero(rated) >= NEARLY_ALL_SHARE and not rated.units_with_zero
        for reading in _sampled("scale", stats, question):
            yield replace(reading, metric=as_mean, must_confirm=has_no_noes or reading.pair.control.summary is None)

    def _with_unitless_events(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        """Give the candidate all rejected events without a unit, if they would count against it."""
        total = metric.parts[0]
        if total.table or total.missing != 0 or metric.goal != "decrease" or metric.quantile:
            return
        of_any_check = ", and may be of any check" if total.reads == "guardrail" else ""
        for records in self.observed.losses.unitless:
            if records.event == ("" if total.reads == "guardrail" else total.event):
                question = Question(
                    "refused",
                    f"with those events in {self.names.candidate}",
                    "Are they guests'?",
                    f"If so, run evidence dlq waive --like {records.example} --all-flags --why guests. "
                    "If not, replay them with their unitId.",
                    seen=f"{count_of(records.count, 'event', 'were')} rejected without a unit{of_any_check}.",
                )
                yield SecondReading("unitless", _with_further_events(stats.overall, records.count), question)

    def _with_handovers(self, _: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        """Reduce the contrast, since another variation's model may have written the answers."""
        rates = self._stats.calls.rates
        if "handover" in rates:
            fallbacks = value_or_zero(rates["fallback"]) + value_or_zero(rates["control_fallback"])
            handovers = value_or_zero(rates["handover"]) + value_or_zero(rates["control_handover"]) - fallbacks
            yield SecondReading("handover", stats.overall, self.handover_question(), lost_contrast=handovers)

    def _with_history(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        names = " and ".join(part.name for part in metric.parts)
        question = Question(
            "ambiguous",
            "allowing for that difference",
            "Were the variations assigned at random?",
            f"If so, add cuped: false to the metric {names}. If not, assign them anew in a new experiment.",
            seen=f"The variations differed in {plain(metric.name)} before the release, so its change is plain.",
        )
        return _sampled("history", stats, question)

    def _without_history(self, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[SecondReading]:
        """Doubt a history that explains harm, by the standard that holds a canary, unless the start is declared.

        The lake may have begun in the middle of the test. Then the history has the candidate's effect too.
        """
        if self.contract.states or self.observed.plan or not stats.overall.control.adjustment:
            return
        pair = ControlAndCandidate(*(replace(sample, adjustment=None) for sample in stats.overall))
        if looks_worse(compare(pair, metric, ComparisonCriteria(CANARY_HARM_LEVEL)), metric):
            names = " and ".join(part.name for part in metric.parts)
            start = f"{self._stats.periods[0].from_:%Y-%m-%dT%H:%M:%SZ}"
            question = Question(
                "ambiguous",
                "without the history",
                "Did the candidate run before that?",
                f"If so, add cuped: false to the metric {names}. If not, add states: [{{state: ab, from: {start}}}].",
                seen="The flag file has no states, so the history ends at the first exposure.",
            )
            yield SecondReading("history", pair, question)

    def _ask_about_ids(self, doubted: DoubtedIds) -> Question:
        seen = describe_doubted_ids(doubted)
        if doubted.drops_events:
            return Question(
                "ids",
                "with the dropped events",
                "Are they corrections?",
                f"{DIFFERING_COPIES_FIX}, and {self._restart}.",
                seen=f"{seen}, so the readout lacks {count_of(doubted.count, 'event')}.",
            )
        if doubted.field == "moved":
            return Question(
                "ids",
                "with those versions at their own time",
                "Are they updates, such as a ticket's new status?",
                'Publish them again with a higher evidence.version: if so, with "evidence.moved": true; if not, with '
                "the outcome's timestamp.",
                seen=f"{seen}.",
            )
        return Question(
            "ids",
            "with those requests split at their pauses",
            "Are they several requests?",
            "If so, give each its own userRequestId, such as a UUID. If not, give their steps the same traceId. "
            f"Then {self._restart}.",
            seen=f"{seen}.",
        )

    @property
    def _leave_out_time(self) -> str:
        if self.observed.plan:  # its flag file has no states
            return f"go on with {command('advance --why REASON', self.observed.flag_key)}"
        return "mark that time as offline"

    @property
    def _restart(self) -> str:
        """How to get a result without the events from before a fix."""
        if self.observed.imported:
            return "import again"
        if self.observed.plan:
            flag_key = self.observed.flag_key
            return f"start over with {command('stop', flag_key)} and {command('advance', flag_key)}"
        return "add the state offline for the time before the fix"


def describe_doubted_ids(doubted: DoubtedIds) -> str:
    """Say what was seen of a field, with an example."""
    example, unit_id = (shorten(text, _MAX_SHOWN_LENGTH) for text in (doubted.example, doubted.unit_id))
    where = f"{doubted.field}, such as {example!r} of {unit_id!r}"
    if doubted.field == "eventId":
        return f"Different events have the same {where}"
    if doubted.field == "version":
        return f"Corrections without a unique eventId are left out, such as one of {unit_id!r}"
    if doubted.field == "moved":
        return f"Versions such as {example!r} of {unit_id!r} count at their original's time, outside a metric's window"
    return f"{count_of(doubted.count, 'request')} may be several requests with the same {where}"


def _sampled(cause: str, stats: MetricStats, question: Question) -> Iterator[SecondReading]:
    return (SecondReading(cause, pair, question) for pair in stats.second_readings.get(cause, ()))


def _with_further_events(pair: SamplePair, count: int) -> SamplePair:
    """Return a sum, a count or a ratio of these, with further events of the usual amount in the candidate."""
    candidate = pair.candidate
    if candidate.summary is None:
        return pair
    totals: Sequence[MetricSample] = [sample.parts[0] if sample.parts else sample for sample in pair]
    amount = max(map(_mean_of_units_with_events, totals)) or 1
    denominator = value_or_zero(candidate.parts[1]) if candidate.parts else 1
    value = candidate.summary.value + count * amount / candidate.units / (denominator or 1)
    return pair._replace(candidate=replace(candidate, summary=replace(candidate.summary, value=value)))


def _mean_of_units_with_events(total: MetricSample) -> float:
    sum_of_all_units = value_or_zero(total) * total.units
    return sum_of_all_units / max(total.units_with_rows, 1)
