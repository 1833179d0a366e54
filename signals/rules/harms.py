"""The ways in which the rule for gross harm looks at requests. Pure."""

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, Self

import numpy as np

from contracts.flag_files import GrossHarmRule
from signals.signal import Signal
from signals.statistics.gross_harm import Tolerance, normal_values
from sinks.formats.arrays import Booleans
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.requests import Ending, Requests

HarmKind = Literal["unusable", "slow", "expensive"]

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

    def measure(self, answers: Requests, rule: GrossHarmRule, control: int) -> HarmSizes:
        """Return the size of each request. Latency and cost count only for a model's usable answers, if above 0."""
        if self.kind == "unusable":
            is_left_out = (answers.ending == Ending.CANCELLED) & self.without_cancelled
            return HarmSizes(np.where(is_left_out, np.nan, ~answers.is_usable), Tolerance.of_unusable(rule.worse_by))

        values = answers.latency if self.kind == "slow" else answers.cost
        factor = rule.latency_factor if self.kind == "slow" else rule.cost_factor
        is_counted = answers.is_usable & ~answers.is_cached & (values > 0)
        is_normal = is_counted & (answers.variation == control)
        normal = normal_values(answers.start, answers.start[is_normal], values[is_normal], self.quantile)
        size = np.where(is_counted, np.minimum(values / normal, _MAX_OVER_LIMIT * factor), np.nan)
        return HarmSizes(size, Tolerance.of_quantile(self.quantile, factor, rule.worse_by), factor * normal)


UNUSABLE: Final = Harm("unusable")

HARMS: Final = (
    UNUSABLE,  # includes cancelled requests, because users leave when a model hangs
    Harm("unusable", without_cancelled=True),  # finds errors quickly where users cancel most requests anyway
    *(Harm("slow", quantile) for quantile in _QUANTILES),
    *(Harm("expensive", quantile) for quantile in _QUANTILES),
)
