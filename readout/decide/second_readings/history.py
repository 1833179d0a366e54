"""Second readings of the units' history (CUPED)."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Self

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.decide.history_words import describe_difference
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading
from readout.format import join_names, plain
from readout.observed import MetricStats
from readout.statistics import CANARY_HARM_LEVEL


class WithHistory(SecondReading):
    """Adjusts the change by the history, which the figures do not use since the variations differed before."""

    cause = "history"

    @property
    def question(self) -> Question:
        assign_anew = self.context.start_over("assign the units anew, with another salt")
        seen = f"The variations differed in {plain(self.metric.name)} before the release."
        if self.stats.unused_history:  # a readout that an earlier version has saved lacks the values
            seen = describe_difference(self.metric, self.stats.unused_history, self.context.names)
        return Question(
            "Were the variations assigned at random?",
            yes=_turn_off_history(self.metric),
            no="keep control, since the file is no fair test" if self.context.observed.imported else assign_anew,
            condition="allowing for that difference",
            seen=seen,
        )

    @property
    def is_noteworthy(self) -> bool:
        return True


class WithoutHistory(SecondReading):
    """Doubts a history that explains harm, by the standard that holds a canary, unless the start is declared.

    The lake may have begun in the middle of the test. Then the history has the candidate's effect too.
    """

    cause = "history"

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        if context.contract.states or context.observed.plan or not stats.overall.control.adjustment:
            return
        pair = ControlAndCandidate(*(replace(sample, adjustment=None) for sample in stats.overall))
        if looks_worse(compare(pair, metric, ComparisonCriteria(CANARY_HARM_LEVEL)), metric):
            yield cls(context, metric, stats, pair)

    @property
    def question(self) -> Question:
        return Question(
            "Did the candidate run before that?",
            yes=_turn_off_history(self.metric),
            no=self.context.declare_states(),
            condition="without the history",
            seen="The flag file has no states, so the history ends at the first exposure.",
        )

    @property
    def is_noteworthy(self) -> bool:
        return True


def _turn_off_history(metric: Metric | RatioMetric) -> str:
    names = join_names(part.name for part in metric.parts)
    if any(part.stated_history_us is not None for part in metric.parts):
        return f"set cuped: false in the metric {names}"
    return f"add cuped: false to the metric {names}"
