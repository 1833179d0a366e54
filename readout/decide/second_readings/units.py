"""Second readings that give some units less weight."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

from contracts.flag_files.exclusions import AttributeValue, write_entry
from contracts.flags import Metric, RatioMetric
from contracts.text.formatting import share, verb_for
from readout.decide.comparison import ComparisonCriteria, compare
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading, SecondResult
from readout.format import capitalize_first, moment
from readout.observed import InfluentialUnit, MetricStats
from readout.result import GOOD_VERDICTS
from readout.statistics import CUSTOMER_LEVEL


@dataclass(frozen=True)
class WithoutDominantUnit(SecondReading):
    """Leaves out a unit or customer with a large share, which may be a bot.

    Large customers are ordinary, and without one the interval is wider. So a customer counts only if the effect is
    significantly different without it.
    """

    cause = "dominant"
    has_fewer_units = True

    dominant: InfluentialUnit

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        return (cls(context, metric, stats, dominant.others, dominant) for dominant in stats.dominant_units)

    @property
    def question(self) -> Question:
        dominant = self.dominant
        ids = [dominant.value, *dominant.further_values]
        if dominant.attribute:
            entries = ", ".join(write_entry(AttributeValue(dominant.attribute, value)) for value in ids)
            exclude = f"add {entries} to the list flag.assignment.exclusions"
        else:
            exclude = f"add {', '.join(map(write_entry, ids))} to the list flag.assignment.excludedUnits"

        owner = dominant.variation or "a variation"
        part = f"{share(dominant.share)} of {owner}'s {dominant.whole}"
        if dominant.burst:
            part += f", most of it at {moment(dominant.burst)} UTC"
        return Question(
            "Are they bots or tests?" if dominant.more else "Is it a bot or a test?",
            yes=exclude,
            condition=f"without the dominant {'customer' if dominant.attribute else 'unit'}{'s' * bool(dominant.more)}",
            seen=f"{capitalize_first(str(dominant))} {verb_for(1 + dominant.more, 'have')} {part}.",
            rule="dominant",
            subjects=tuple(sorted(f"{dominant.attribute or ''}={value}" for value in ids)),
        )

    @property
    def is_noteworthy(self) -> bool:
        """Whether this is the unit or customer with the largest share of the total."""
        return self.dominant is next((unit for unit in self.stats.dominant_units if unit.whole == "total"), None)

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        result = super().judge(criteria)
        if self.dominant.attribute is None:
            return result
        shift = self._significant_shift()
        hides_a_win = shift > 0 and compare(self.stats.overall, self.metric, criteria).finding not in GOOD_VERDICTS
        return result if shift < 0 or hides_a_win else result.only_objecting(objects=False)

    def _significant_shift(self) -> float:
        """Return by how much the candidate's gain rises without the customer; 0 if chance explains that.

        This is Hausman's test: leaving out ordinary units moves an effect by the root of the rise in its variance. If
        the gain is 8 ± 3 points with a customer, and ± 5 without it, chance explains a shift of up to 4 points.
        """
        pairs = (self.stats.overall, self.pair)
        with_all, without = (compare(pair, self.metric, ComparisonCriteria(CUSTOMER_LEVEL)).effect for pair in pairs)
        if with_all is None or without is None:
            return 0
        whole, rest = (effect.absolute.towards(self.metric.goal) for effect in (with_all, without))
        by_chance = math.sqrt(max((rest.high - rest.low) ** 2 - (whole.high - whole.low) ** 2, 0)) / 2
        shift = rest.estimate - whole.estimate
        return shift if abs(shift) > by_chance else 0


class WithEqualWeights(SecondReading):
    """Gives each unit the same weight, if one variation's units leave sooner and so have fewer events."""

    cause = "attrition"
    has_missing_values = True

    @property
    def question(self) -> Question:
        return Question(
            "Should the units that have left keep their weight?",
            yes=f"set aggregate: mean in the metric {self.metric.name}",
            condition="when each unit has the same weight",
            seen="One variation's units leave sooner.",
            subjects=(f"attrition in {self.metric.name}",),
        )
