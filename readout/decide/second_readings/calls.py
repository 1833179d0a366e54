"""Second readings of a request's calls: which are copies, and which wrote the answer."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Self

from contracts.flag_files.exclusions import write_entry
from contracts.flags import Metric, RatioMetric
from readout.decide.comparison import ComparisonCriteria
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading, SecondResult
from readout.format import join_names
from readout.observed import MetricStats, value_or_zero


class BillsAsCopies(SecondReading):
    """Takes a bill that matches no reported call for a copy, and not for a further call."""

    cause = "bills"

    @property
    def question(self) -> Question:
        return Question(
            "Does your gateway repeat calls, and log no others?",
            yes="add bills: copies to the flag",
            no="add bills: mixed to the flag. Use further_calls if it repeats none",
            condition="with the bills as copies",
            seen="Some bills match no call that the service has reported, so they count as further calls.",
        )


class CopiesAsCalls(SecondReading):
    """Takes a call outcome with the output tokens of another call for a further call, and not for a copy."""

    cause = "equal_calls"

    @property
    def question(self) -> Question:
        return Question(
            "Does your gateway repeat calls?",
            yes="add bills: mixed to the flag",
            no="add bills: further_calls to the flag",
            condition="with those outcomes as further calls",
            seen="Some call outcomes have the output tokens of another call of their request, so they count as copies.",
        )


class HandoversAsFallbacks(SecondReading):
    """Reduces the contrast, since another variation's model may have written the answers."""

    cause = "handover"

    @classmethod
    def find(cls, context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> Iterator[Self]:
        if "handover" in context.stats.calls.rates:
            yield cls(context, metric, stats, stats.overall)

    @property
    def question(self) -> Question:
        return ask_about_handovers(self.context)

    def judge(self, criteria: ComparisonCriteria) -> SecondResult:
        rates = self.context.stats.calls.rates
        fallbacks = value_or_zero(rates["fallback"]) + value_or_zero(rates["control_fallback"])
        handovers = value_or_zero(rates["handover"]) + value_or_zero(rates["control_handover"]) - fallbacks
        return super().judge(replace(criteria, contrast=criteria.contrast - handovers))


def ask_about_handovers(context: ComparisonContext) -> Question:
    """Return the question about requests that end with another variation's model, for all variations."""
    ran = defaultdict[str, set[str]](set)
    for stats in context.observed.candidates.values():
        for name, models in stats.calls.other_models.items():
            ran[name].update(models)
    lists = {name: ", ".join(map(write_entry, sorted(models))) for name, models in ran.items() if models}
    return Question(
        "Is that model only a helper, as for a title?",
        yes="add " + join_names(f"models: [{models}] to the variation {name}" for name, models in lists.items()),
        no=context.start_over("publish fallbackUsed"),
        condition="with those requests as fallbacks",
        seen=f"Requests of {join_names(lists)} end with a call of another variation's model.",
        rule="route",
    )
