"""What all second readings have in common."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, NamedTuple, Self

from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.observed import MetricStats, SamplePair


@dataclass(frozen=True)
class SecondReading(ABC):
    """A metric under another reading of the data. Unless a subclass says otherwise, it must confirm a good verdict."""

    cause: ClassVar[str]
    """The cause of a verdict that this reading withholds, and the key of its samples in `MetricStats`."""
    is_contradiction: ClassVar[bool] = False
    """Whether the data contradicts the stated rule. The reading may then pause a candidate."""
    holds_canary: ClassVar[bool] = False
    """Whether the stated rule may hide plain harm. If the reading looks worse, that counts without any good verdict."""
    has_missing_values: ClassVar[bool] = False
    """Whether the reading is the best case for missing values. Harm must then show in it too."""
    has_fewer_units: ClassVar[bool] = False
    """Whether the reading only leaves out some units, so that more units may settle it."""
    precedes_final_analysis: ClassVar[bool] = False
    """Whether the samples of the final analysis already follow this reading."""

    context: ComparisonContext
    metric: Metric | RatioMetric
    stats: MetricStats
    pair: SamplePair
    """The metric's samples under this reading."""

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        """Yield the readings of this kind that a metric's data allows."""
        return (cls(context, metric, stats, pair) for pair in stats.second_readings.get(cls.cause, ()))

    @property
    @abstractmethod
    def question(self) -> Question:
        """What to ask if this reading gives another result."""

    @property
    def is_noteworthy(self) -> bool:
        """Whether the readout gives this reading's result even if the verdict is the same."""
        return False

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        comparison = compare(self.pair, self.metric, criteria)
        return SecondResult(self, self.metric, comparison, comparison.finding)


class SecondResult(NamedTuple):
    """What a second reading shows."""

    reading: SecondReading
    metric: Metric | RatioMetric
    """The metric as the reading defines it."""
    comparison: MetricComparison
    finding: IntervalFinding | None
    """None if the reading has no objection, and confirms nothing either."""

    def only_objecting(self, *, objects: bool) -> SecondResult:
        """Return the result of a reading that need not confirm a good verdict."""
        return self._replace(finding="open" if objects else None)
