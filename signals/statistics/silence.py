"""Distinguishes missing telemetry from fading traffic, and from units that were reassigned to other variations. Pure.

Time is counted in steps of 20 s. A *span* is the silence that the rule allows: 30 steps for `for: 10m`.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from sinks.formats.arrays import Booleans, Integers
from unit_metrics.experiments.silences import has_stopped, is_negligible, running_total

BASELINE_SPANS: Final = 3
"""How many spans before the silence must have events. This prevents alarms when traffic fades in the evening."""

SPANS_NEEDED: Final = BASELINE_SPANS + 2
"""How much history an evaluation needs, as a multiple of the rule's `for`.

It covers the baseline traffic, and a silence of twice that duration. A longer silence has already raised a signal.
"""

RESUMED_SHARE: Final = 0.05
"""The share of the usual events that ends a silence. It is low because a silence may begin at noon and end at night."""

_LOST_OF_VARIATION: Final = 0.7
_LOST_OF_FLAG: Final = 0.2
_LOST_DEVIATIONS: Final = 5
"""A variation's exposures count as lost only if the flag's total drops too.

The drop must reach 70% of the variation's usual count, 20% of the flag's, and 5 Poisson standard deviations. Otherwise
the units were just reassigned to other variations.
"""


class SilenceSeries(NamedTuple):
    """The silence of a variation or a flag, at the end of each sliding window."""

    steps: Integers
    """For how long any kind of event has been missing."""
    fires: Booleans
    events: list[Integers]
    usual_events: list[Integers]
    """The current and the usual number of events per span, for each kind of event."""
    usual_units: Integers
    is_unassigned: Booleans
    """Whether this variation's units were reassigned to other variations."""


@dataclass(frozen=True)
class StepCounts:
    """How many events or units came in each step."""

    by_step: Integers
    span: int

    @cached_property
    def _running(self) -> Integers:
        return running_total(self.by_step)

    def total(self, last: Integers, steps: int) -> Integers:
        """Return the sum over `steps` steps that end at each step in `last`."""
        return self._running.take(last + 1, mode="clip") - self._running.take(last + 1 - steps, mode="clip")

    def usual(self, last: Integers) -> Integers:
        """Return the usual count per span: the lowest count of the `BASELINE_SPANS` spans up to each `last` step."""
        totals = [self.total(last - earlier * self.span, self.span) for earlier in range(BASELINE_SPANS)]
        return np.asarray(np.min(totals, axis=0))

    def last_active(self, end: Integers) -> Integers:
        """Return for each time step in `end` the latest step up to it that had events.

        A few stray events in an otherwise silent span are ignored.
        """
        active = np.where(self.by_step > 0, np.arange(len(self.by_step)), 0)
        last = np.maximum.accumulate(active)[end]
        has_only_strays = is_negligible(self.total(end, self.span), self.usual(end - self.span))
        return np.where(has_only_strays, np.minimum(last, end - self.span), last)

    def is_active(self, end: Integers) -> Booleans:
        """Return whether the last half of a span has events."""
        expected = self.total(end - self.span, BASELINE_SPANS * self.span) / BASELINE_SPANS
        return ~is_negligible(self.total(end, math.ceil(self.span / 2)), expected)


def find_silence(
    events: Integers, units: Integers, span: int, variation: int | None, is_closed: Booleans | np.bool_ = np.False_
) -> SilenceSeries:
    """Return the silence of a variation, or of the whole flag.

    `events` and `units` are by kind, variation and step; exposures are first. A variation is not silent while the whole
    flag is, nor if nobody is assigned to it any more. `is_closed` says by kind and window where a silence is usual.
    """

    def counts(by_variation: Integers, variation: int | None) -> StepCounts:
        return StepCounts(by_variation.sum(axis=0) if variation is None else by_variation[variation], span)

    end = np.arange(SPANS_NEEDED * span - 1, events.shape[-1])
    kinds = [counts(of_kind, variation) for of_kind in events]
    flag_kinds = [counts(of_kind, None) for of_kind in events]
    last = np.array([kind.last_active(end) for kind in kinds])

    # Base the expectation on units, because a single unit may have any number of events.
    usual_units = np.array([counts(of_kind, variation).usual(at) for of_kind, at in zip(units, last, strict=True)])
    is_silent = has_stopped(usual_units) & ~is_closed
    is_unassigned = np.zeros_like(is_silent)
    if variation is not None:
        is_unassigned = _is_unassigned(kinds[0], flag_kinds[0], last, end)
        is_silent &= ~is_unassigned & [kind.is_active(end) for kind in flag_kinds]

    steps = (is_silent * (end - last)).max(axis=0)
    return SilenceSeries(
        steps=steps,
        fires=steps // span == 1,
        events=[kind.total(end, span) for kind in kinds],
        usual_events=[kind.usual(end - span) for kind in kinds],
        usual_units=usual_units.max(axis=0),
        is_unassigned=is_unassigned[0],
    )


def _is_unassigned(variation: StepCounts, flag: StepCounts, last: Integers, end: Integers) -> Booleans:
    """Return whether a variation lacks exposures after the step `last`, while the flag has about as many as before."""
    # Check only the middle of the silence. At its start, exposures may continue briefly after the last outcome. At its
    # end, exposures may already have resumed.
    steps = math.ceil(variation.span * 3 / 5)
    until = np.minimum(last + variation.span * 4 // 5, end)
    variation_expected = variation.usual(last) * steps / variation.span
    expected = flag.usual(last) * steps / variation.span

    lost = expected - flag.total(until, steps)
    loss_thresholds = [
        _LOST_OF_VARIATION * variation_expected,
        _LOST_OF_FLAG * expected,
        _LOST_DEVIATIONS * np.sqrt(expected),
    ]
    is_flag_intact: Booleans = lost < np.max(loss_thresholds, axis=0)
    return is_flag_intact & (variation.total(until, steps) <= RESUMED_SHARE * variation_expected)
