"""The half-width of a confidence sequence, from the parts that readouts and rules use."""

import math

from contracts.metrics.intervals import SummaryStats, sequential_boundary, squared_error_margins


def half_width(control: SummaryStats, candidate: SummaryStats, tuned_to: int, alpha: float, rare: float = 0.0) -> float:
    """Return the half-width of the confidence sequence of a difference; `squared_error_margins` explains `rare`."""
    errors = sequential_boundary(control.count + candidate.count, tuned_to, alpha)
    return math.sqrt(sum(squared_error_margins(control, candidate, errors, rare)))
