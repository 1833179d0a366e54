"""Second readings that count records which the figures leave out or merge."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Self

from contracts.flags import Metric, RatioMetric
from contracts.text.formatting import count_of
from contracts.text.one_line import shorten
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading
from readout.observed import DoubtedIds, MetricSample, MetricStats, SamplePair, UnitlessRecords, value_or_zero

PUBLISH_AS_CORRECTIONS: Final = "publish them again with the outcome's timestamp and a higher evidence.version"
GIVE_OWN_IDS: Final = "give each event its own eventId, such as a UUID"

_MAX_SHOWN_LENGTH: Final = 60  # characters of an ID


@dataclass(frozen=True)
class Recount(SecondReading):
    """Overrules IDs that the data contradicts: it counts dropped events, and splits requests at their pauses."""

    cause = "doubted_ids"
    is_contradiction = True
    holds_canary = True

    doubted: DoubtedIds

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        pairs = stats.second_readings.get(cls.cause, ())
        return (cls(context, metric, stats, pair, doubted) for doubted in context.stats.doubted_ids for pair in pairs)

    @property
    def question(self) -> Question:
        seen = describe_doubted_ids(self.doubted)
        if self.doubted.drops_events:
            return Question(
                "Are they corrections?",
                yes=PUBLISH_AS_CORRECTIONS,
                no=self.context.start_over(GIVE_OWN_IDS),
                condition="with the dropped events",
                seen=f"{seen}, so the readout lacks {count_of(self.doubted.count, 'event')}.",
                rule="ids",
            )
        if self.doubted.field == "moved":
            return Question(
                "Are they updates, such as a ticket's new status?",
                yes='publish them again with a higher evidence.version, and with "evidence.moved": true',
                condition="with those versions at their own time",
                seen=f"{seen}.",
                rule="ids",
                subjects=("versions with another time",),
            )
        return Question(
            "Are they several requests?",
            yes=self.context.start_over("give each its own userRequestId, such as a UUID"),
            condition="with those requests split at their pauses",
            seen=f"{seen}.",
            rule="ids",
            subjects=(f"pauses within a {self.doubted.field}",),
        )


@dataclass(frozen=True)
class WithUnitlessEvents(SecondReading):
    """Gives the candidate all rejected events without a unit, if they would count against it."""

    cause = "unitless"

    records: UnitlessRecords

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        total = metric.parts[0]
        if total.table or total.missing != 0 or metric.goal != "decrease" or metric.quantile:
            return
        for records in context.observed.losses.unitless:
            if records.event in ([""] if total.reads == "guardrail" else total.events):
                yield cls(context, metric, stats, _with_further_events(stats.overall, records.count), records)

    @property
    def question(self) -> Question:
        of_any_check = "" if self.records.event else ", and may be of any check"
        return Question(
            "Are they guests'?",
            yes=f"run evidence dlq waive --like {self.records.example} --all-flags --why guests",
            no="replay them with their unitId",
            condition=f"with those events in {self.context.names.candidate}",
            seen=f"{count_of(self.records.count, 'event', 'were')} rejected without a unit{of_any_check}.",
            rule="refused",
        )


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
