"""The ways in which the rule for gross harm looks at requests. Pure."""

from collections.abc import Mapping
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.flag_files.fields import GrossHarmRule
from signals.rules.detector import TimeRange
from signals.signal import HarmKind, Signal
from signals.statistics.gross_harm import Tolerance, normal_values
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.requests import Ending, Requests

RULE_FIELDS: Final[Mapping[HarmKind, str]] = {
    "unusable": "worse_by",
    "slow": "latency_factor",
    "expensive": "cost_factor",
}
"""The field of the rule that belongs to each kind of harm."""

_ENDINGS: Final = {
    Ending.FAILED: "failed",
    Ending.CANCELLED: "were cancelled",
    Ending.REFUSED: "were refused",
    Ending.FILTERED: "were filtered",
    Ending.TRUNCATED: "were truncated",
    Ending.EMPTY: "were empty",
}

LIMIT_KEYS: Final[Mapping[HarmKind, str]] = {"slow": "latency_limit", "expensive": "cost_limit"}
"""The key of a signal's numbers that has the limit of a kind of harm. A signal about unusable answers has neither."""

MEDIAN: Final = 0.5
_QUANTILES: Final = (0.9, 0.95, MEDIAN)
"""High quantiles show harm where most answers are quick. The median shows it where control has a long tail."""

_MAX_OVER_LIMIT: Final = 10
"""A latency or cost counts as at most this many times its limit, so that one extreme value cannot decide a mean."""


class HarmSizes(NamedTuple):
    """One harm, for each request."""

    size: Floats
    """As `Tolerance` defines it; NaN for a request that is left out."""
    tolerance: Tolerance
    limit: Floats | None = None
    """The latency or cost above which the request is harmed."""

    @property
    def is_known(self) -> Booleans:
        return np.isfinite(self.size)

    @property
    def is_harmed(self) -> Booleans:
        return self.size > self.tolerance.harmful_size


class Harm(NamedTuple):
    """What one test compares."""

    kind: HarmKind
    quantile: float = MEDIAN
    """For slow and expensive answers."""
    without_cancelled: bool = False
    """For unusable answers."""

    @classmethod
    def of(cls, signal: Signal) -> Self:
        """Return the harm that raised a signal."""
        numbers = signal.evidence.numbers
        kind: HarmKind = next((kind for kind, key in LIMIT_KEYS.items() if key in numbers), "unusable")
        return cls(kind, numbers.get("quantile", MEDIAN), "without_cancelled" in numbers)

    def as_numbers(self) -> dict[str, float]:
        """Return the numbers of a signal that tell the harms of one kind apart."""
        if self.kind != "unusable":
            return {"quantile": self.quantile}
        return {"without_cancelled": 1} if self.without_cancelled else {}

    def measure(self, answers: Requests, rule: GrossHarmRule, control: int, time_range: TimeRange) -> HarmSizes:
        """Return the size of each request. Latency and cost count only for a model's usable answers, if above 0."""
        if self.kind == "unusable":
            is_left_out = (answers.ending == Ending.CANCELLED) & self.without_cancelled
            return HarmSizes(np.where(is_left_out, np.nan, ~answers.is_usable), Tolerance.of_unusable(rule.worse_by))

        values = answers.latency if self.kind == "slow" else answers.cost
        factor = getattr(rule, RULE_FIELDS[self.kind])
        is_counted = answers.is_usable & ~answers.is_cached & (values > 0)

        of_control = np.flatnonzero(is_counted & (answers.variation == control))
        normal = time_range.once(
            self, lambda: normal_values(answers.start, answers.start[of_control], values[of_control], self.quantile)
        )
        size = np.where(is_counted, np.minimum(values / normal, _MAX_OVER_LIMIT * factor), np.nan)
        return HarmSizes(size, Tolerance.of_quantile(self.quantile, factor, rule.worse_by), factor * normal)


UNUSABLE: Final = Harm("unusable")

HARMS: Final = (
    UNUSABLE,  # includes cancelled requests, because users leave when a model hangs
    Harm("unusable", without_cancelled=True),  # finds errors quickly where users cancel most requests anyway
    *(Harm("slow", quantile) for quantile in _QUANTILES),
    *(Harm("expensive", quantile) for quantile in _QUANTILES),
)


def count_endings(endings: Integers) -> dict[str, float]:
    """Return a signal's numbers for the ways in which requests were unusable."""
    counts = np.bincount(endings, minlength=len(Ending)).tolist()
    return {ending.name.lower(): counts[ending] for ending in _ENDINGS if counts[ending]}


def is_about_failures(signal: Signal) -> bool:
    """Return whether a signal is about requests that the model has not answered, as opposed to bad answers."""
    if signal.kind != "gross_harm":
        return signal.kind in {"failures", "fallbacks"}
    counts = {ending: signal.evidence.numbers.get(ending.name.lower(), 0) for ending in _ENDINGS}
    return counts[Ending.FAILED] + counts[Ending.CANCELLED] > sum(counts.values()) / 2


def describe_endings(numbers: Mapping[str, float], total: str) -> str:
    """Return a phrase such as "20 of 33 requests failed and 6 were refused", with the most frequent ending first."""
    counts = {ending: numbers[ending.name.lower()] for ending in _ENDINGS if ending.name.lower() in numbers}
    first, *others = sorted(counts, key=counts.__getitem__, reverse=True)
    subject = "answers" if first >= Ending.REFUSED else "requests"
    phrases = [f"{counts[first]:,.0f} of {total} {subject} {_ENDINGS[first]}"]
    for ending in others:
        verb = _ENDINGS[ending].replace("were", "was") if counts[ending] == 1 else _ENDINGS[ending]
        phrases.append(f"{counts[ending]:,.0f} {verb}")
    return " and ".join(phrases)


def harmed_requests_sql(signal: Signal) -> tuple[str, str]:
    """Return SQL for whether a request has a signal's harm, as 1 or 0, and the condition for counting a request."""
    harm = Harm.of(signal)
    is_harmed = is_unusable = "(failed OR cancelled OR has_fault)"
    condition = "AND (has_fault OR NOT cancelled)" if harm.without_cancelled else ""
    if harm.kind != "unusable":
        column = "latency" if harm.kind == "slow" else "cost"
        is_harmed = f"({column} > {signal.evidence.numbers[LIMIT_KEYS[harm.kind]]})"
        condition = f"AND NOT {is_unusable} AND NOT is_cached AND {column} > 0"
    return f"{is_harmed}::DOUBLE", condition
