"""Counts a quick failure only once successful requests of the same age have had time to finish. Pure.

An agent answers in five minutes, and 3.5% of its requests fail at once. A request is published when it ends, so all
known requests of the last five minutes have failed. Those failures count once they are five minutes old. They count at
once if there are too many to be the usual failures, even if the variation had just got all the traffic that the
others seem to have lost.
"""

from collections.abc import Callable
from typing import Final

import numpy as np

from contracts.durations import MINUTE, SECOND, Duration
from signals.statistics.surges import BLIP, RECENT_SPANS
from signals.unit_values.requests import end_times
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.calls import CallMark

_ANSWERED_SHARE: Final = 0.9
_USUAL_TIME: Final = 15 * MINUTE
"""The usual traffic is that of this time, before the requests that may still be running."""


def answer_time(events: CallEvents) -> Duration:
    """Return the time in which nine in ten calls end; 0 if that is no longer than a blip.

    Bills do not count: they may time a single step, or the calls of another service.
    """
    durations = events.latency[~events.is_exposure & ~events.is_bill & ~np.isnan(events.latency)] * (SECOND / 1_000)
    if not len(durations):
        starts = events.time[events.is_exposure]
        durations = (end_times(starts, events.arrival[events.is_exposure]) - starts).astype(float)
    usual = int(np.quantile(durations, _ANSWERED_SHARE)) if len(durations) else 0
    return usual if usual > BLIP else 0


def without_young_failures(events: CallEvents, factor_of: Callable[[int], int]) -> CallEvents:
    """Return the events without the young failures of each variation that has no more of them than usual.

    `factor_of` returns the sampling factor of a variation.
    """
    wait = answer_time(events)
    if not wait:
        return events

    age = events.arrival[~events.is_bill].max() - events.time
    is_failure = events.is_exposure & CallMark.UNANSWERED.is_in(events.marks)
    is_usual = events.is_exposure & (age >= wait) & (age < wait + _USUAL_TIME)
    variations = range(events.variation.max() + 1)
    factors = np.array([*map(factor_of, variations)])
    calls, failures = (
        factors * np.bincount(events.variation[rows], minlength=len(variations))
        for rows in (is_usual, is_usual & is_failure)
    )
    usual_time = max(age.max(initial=0, where=is_usual) - wait, BLIP)
    spans = np.append(RECENT_SPANS[wait > RECENT_SPANS], wait)

    is_young = is_failure & (age < wait)
    young_ages = [np.sort(age[is_young & (events.variation == variation)]) for variation in variations]
    observed = factors[:, None] * np.array([np.searchsorted(ages, spans) for ages in young_ages])

    # A count that is scaled up from a sample has the variance of its mean times the sampling factor.
    expected_of_flag = failures.sum() * spans / usual_time
    variance_of_flag = expected_of_flag * factors.max()

    is_kept = np.ones(len(events), bool)
    for variation in variations:
        # The failures of the other variations show how much of their usual traffic these still have.
        others = np.arange(len(variations)) != variation
        expected_of_others = np.maximum(failures[others].sum() * spans / usual_time, 1)
        kept_by_others = calls[others].sum() * np.minimum(observed[others].sum(axis=0) / expected_of_others, 1)

        usual_rate = max(failures.sum() / calls.sum().clip(1), failures[variation] / calls[variation].clip(1))
        expected = usual_rate * (calls.sum() - kept_by_others) * spans / usual_time
        own_variance = expected * factors[variation]
        chance = 3 * np.sqrt(variance_of_flag + own_variance)
        if (observed[variation] <= 2 * expected + chance).all():  # the traffic may have doubled
            is_kept &= ~(is_young & (events.variation == variation))
    return events.at(is_kept)
