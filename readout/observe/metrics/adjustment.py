"""CUPED: adjusts a comparison for what its units did before the release.

If the candidate's users happened to spend more before, as much of their lead as that predicts is taken away. One slope
serves both variations. Deng, Xu, Kohavi and Walker, "Improving the sensitivity of online controlled experiments by
utilizing pre-experiment data", WSDM 2013.
"""

from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate
from readout.observed import HistoryAdjustment
from readout.thresholds import MIN_UNITS_FOR_ABSENCE
from sinks.formats.arrays import Rows, take_rows
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.kernel.arrays import Floats

_MAX_REMAINING_VARIANCE: Final = 0.98
"""An adjustment that narrows the interval by under 1% would only make the change harder to check."""


@dataclass(frozen=True, slots=True)
class HistoryMoments:
    """The sums from which the covariances of the units' (total, size, *covariates) follow. They merge by addition.

    They are taken around one unit's numbers, since rounding would lose the variance of large, similar values.
    """

    count: int
    origin: Floats
    sums: Floats
    """Of (1, *numbers - origin), with the units' weights."""
    products: Floats
    """Of each two of those, with squared weights."""

    @classmethod
    def of(cls, values: GroupValues, weights: Floats, *rows: Rows) -> Self | None:
        """Return the moments of at least one unit; None if the metric has no history. `weights` are of these rows."""
        parts = values.parts or [values]
        covariates = [column for part in parts for column in _covariates(part, *rows)]
        if not covariates:
            return None
        sizes = np.ones(len(weights)) if values.size is None else take_rows(values.size, *rows)
        numbers = np.array([take_rows(values.total, *rows), sizes, *covariates])
        origin = numbers[:, 0].copy()
        weighted = np.vstack([weights, (numbers - origin[:, None]) * weights])
        return cls(len(weights), origin, weighted.sum(axis=1), np.einsum("ik,jk", weighted, weighted))

    def __add__(self, other: HistoryMoments) -> HistoryMoments:
        shift = np.eye(len(self.sums))
        shift[1:, 0] = other.origin - self.origin
        products = self.products + shift @ other.products @ shift.T
        return HistoryMoments(self.count + other.count, self.origin, self.sums + shift @ other.sums, products)

    @property
    def means(self) -> Floats:
        return np.asarray(self.origin + self.sums[1:] / self.sums[0])

    @property
    def covariance(self) -> Floats:
        """The covariances of the estimates of (value, *covariates). A ratio is linearised by the delta method."""
        total, size, *_ = self.means
        centring = np.column_stack([-self.sums[1:] / self.sums[0], np.eye(len(self.origin))])
        linear = np.vstack([(centring[0] - total / size * centring[1]) / size, centring[2:]])
        return np.asarray(linear @ self.products @ linear.T / self.sums[0] ** 2)


@np.errstate(all="ignore")  # a ratio's denominator may be 0, and a value may be absurd
def adjust(control: HistoryMoments, candidate: HistoryMoments) -> ControlAndCandidate[HistoryAdjustment] | None:
    """Return how both variations change if their histories are made equal; None if that is of no use."""
    counts = np.array([control.count, candidate.count])
    covariances = np.array([control.covariance, candidate.covariance])
    plain = covariances[:, 0, 0]
    if counts.min() < MIN_UNITS_FOR_ABSENCE or not np.isfinite(covariances).all() or plain.min() <= 0:
        return None

    pooled = np.average(covariances * counts[:, None, None], axis=0, weights=counts)  # of one unit
    slope, rank = _solve(pooled[1:, 1:], pooled[1:, 0])
    residual = np.append(1, -slope)
    overfit = counts.sum() / (counts.sum() - rank)
    remaining = np.maximum(covariances @ residual @ residual, 0) * overfit
    if remaining.sum() > _MAX_REMAINING_VARIANCE * plain.sum():
        return None

    predicted = np.array([control.means[2:], candidate.means[2:]]) @ slope
    shifts = np.average(predicted, weights=counts) - predicted
    explained = covariances[:, 1:, 1:] @ slope @ slope
    columns = (shifts.tolist(), (remaining / plain).tolist(), (np.maximum(explained, 0) / plain).tolist())
    return ControlAndCandidate(*map(HistoryAdjustment, *columns, strict=True))


def _covariates(values: GroupValues, *rows: Rows) -> list[Floats]:
    """Return the history, and whether a unit has any. A sum so far grows with the time in the test, and so do they."""
    if values.history is None:
        return []
    history = take_rows(values.history, *rows)
    has_history = ~np.isnan(history)
    columns = [np.where(has_history, history, 0), has_history.astype(float)]
    if values.elapsed is None:
        return columns
    elapsed = take_rows(values.elapsed, *rows)
    return [*(column * elapsed for column in columns), elapsed]


def _solve(covariance: Floats, with_value: Floats) -> tuple[Floats, int]:
    """Return the least-squares slopes, and the number of independent covariates. Some may be constant, or equal."""
    spread = np.sqrt(np.maximum(np.diag(covariance), 0))
    scale = np.divide(1, spread, out=np.zeros(len(spread)), where=spread > 0)
    slope, _, rank, _ = np.linalg.lstsq(covariance * np.outer(scale, scale), with_value * scale, rcond=1e-9)
    return slope * scale, int(rank)
