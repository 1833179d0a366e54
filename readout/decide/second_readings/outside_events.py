"""The second reading of events without a flag that are about other requests than the flag's."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

from contracts.flag_files.fields import EventSubject
from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import ComparisonCriteria, looks_worse
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading, SecondResult
from readout.format import join_names
from readout.observed import MetricStats


@dataclass(frozen=True)
class OutsideEvents(SecondReading):
    """Counts all events outside the flag, or none; see `unit_metrics.kernel.outside_events`.

    It only objects, since a healthy metric may have few events under one of the two readings.
    """

    cause = "outside"
    holds_canary = True

    about: EventSubject

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        return (cls(context, metric, stats, other.overall, about) for about, other in stats.outside.items())

    @property
    def question(self) -> Question:
        parts = [part for part in self.metric.parts if part.about is None and not part.table]
        names = join_names(part.name for part in parts)
        events = " or ".join(dict.fromkeys(name for part in parts for name in part.events))
        return Question(
            "Is each event only about its own request?",
            yes=f"add about: request to the metric {names}",
            no=f"add about: unit to the metric {names}",
            condition=f"with {'all' if self.about == 'unit' else 'none'} of them (about: {self.about})",
            seen=f"Some {events} events come from requests outside this flag.",
        )

    @property
    def is_noteworthy(self) -> bool:
        """Whether the metric has no other events, so that its figures say nothing."""
        return self.about == "unit" and not any(sample.units_with_rows for sample in self.stats.overall)

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        result = super().judge(criteria)
        return result.only_objecting(objects=looks_worse(result.comparison, self.metric))
