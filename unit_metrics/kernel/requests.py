"""Defines a request and the failure rate, for readouts and rollback rules.

An exposure is one request, as the user saw it, with two exceptions:

- Gateways log attempts. Exposures of one flag, unit, variation and trace are one request, and the last one says whether
  it failed. Among simultaneous attempts, an answered attempt counts as the last.
- Flag services log evaluations. These assign their unit, and are not requests.

The failure rate is the share of requests that failed. Each unit has the same weight, so that a script with many
requests cannot dominate. The rate is the mean of `shares_of_requests`.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers, is_run_start

Codes = npt.NDArray[np.integer]
"""Numbers or hashes that stand for texts."""

NO_TRACE: Final = 0


def find_evaluations(
    variation: Codes, event: Codes, *, names_route: Booleans, fell_back: Booleans, is_unanswered: Booleans
) -> Booleans:
    """Return which exposures are flag evaluations: they name no route, while other exposures of their variation do.

    A flag evaluation cannot fail or use a fallback. So if an exposure without a route reports a failure or a fallback,
    all exposures with the same `event` name count as requests.
    """
    is_evaluation = np.zeros(len(variation), bool)
    for code in np.unique(variation[~names_route]):
        is_variation = variation == code
        if (is_variation & names_route & ~fell_back).any():
            lacks_route = is_variation & ~names_route
            request_names = event[lacks_route & (fell_back | is_unanswered)]
            is_evaluation |= lacks_route & ~np.isin(event, request_names)
    return is_evaluation


def find_last_attempts(  # noqa: PLR0913 - columns
    unit: Codes, variation: Codes, trace: Codes, time: Integers, *, failed: Booleans, cancelled: Booleans
) -> Integers:
    """Return for each exposure the row of its request's last attempt. Evaluations must have `NO_TRACE`."""
    last_attempts = np.arange(len(unit))
    rows = _rows_with_shared_trace(trace)
    request = [trace[rows], unit[rows], variation[rows]]
    newest_first = np.lexsort([cancelled[rows], failed[rows], -time[rows], *request])

    rows = rows[newest_first]
    is_last = is_run_start(*(column[newest_first] for column in request))
    last_attempts[rows] = rows[is_last][np.cumsum(is_last) - 1]
    return last_attempts


def shares_of_requests(marked: Codes, requests: Codes) -> npt.NDArray[np.float64]:
    """Divide each unit's count of certain requests, such as failed requests, by all its requests; NaN without any."""
    shares = np.full(len(requests), np.nan)
    np.divide(marked, requests, out=shares, where=requests > 0)
    return shares


def _rows_with_shared_trace(trace: Codes) -> Integers:
    """Return the rows that share their trace with another row. Most services have no such rows."""
    traces = np.sort(trace[trace != NO_TRACE])
    return np.flatnonzero(np.isin(trace, traces[~is_run_start(traces)]))
