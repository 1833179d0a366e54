"""Tests a share or a mean against a threshold. Pure.

Each window is tested together with shorter and longer spans that end with it, as in a scan statistic. A window of 15
minutes has spans of 5, 15, 60 and 240 minutes. The shortest span finds sudden harm in half the time. The longer spans
find harm at night, when there are few units, and rates that drift slowly. They reach six hours, or three days for a
metric with `missing`.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from contracts.durations import HOUR, MINUTE, Duration
from signals.signal import Signal
from signals.statistics.spans import SpanMeans, SpanShares
from signals.statistics.windows import SLOW_STEP
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.experiments.silences import has_stopped
from unit_metrics.kernel.arrays import Floats

LONGEST_SPAN: Final = 6 * HOUR
"""The maximum length of the additional spans. A rule's own window may be longer."""

WINDOW_SPAN: Final = 1
"""The index of a rule's own window among its spans."""

_MIN_SURPRISE: Final = 6.0
_SHORT_SPAN: Final = 15 * MINUTE
"""Spans up to this length need a p-value of one in a million.

Longer spans amount to fewer independent tests, so their limit grows in proportion: four in a million for an hour.
"""

_OUTAGE_MARGIN: Final = 0.1
"""How far a share must exceed the threshold to be an outage. With a threshold of 5%, it must exceed 15%."""

_OUTAGE_SURPRISE: Final = 8.0
"""A p-value of 1e-8. This is 100 times stricter than the window's test, so it adds almost no false alarms."""

_WORST_MEAN: Final = 5.0  # times the threshold; a higher mean is no more significant
_MOST_UNITS_TRIED: Final = 2_000

_HYSTERESIS: Final = 2.0
"""Showing a recovery needs a p-value that is this many powers of ten smaller than for raising a signal.

This keeps a signal from ending and being raised again while its harm lasts.
"""


def is_outage(shares: SpanShares | SpanMeans, threshold: float) -> Booleans:
    """Return which shares are so far above the threshold that a rule need not wait for its window to fill."""
    is_significant = shares.surprise(threshold, is_above=True) >= _OUTAGE_SURPRISE
    return is_significant & (shares.observed > threshold + _OUTAGE_MARGIN)


def span_lengths(window: Duration, longest: Duration = LONGEST_SPAN) -> Integers:
    """Return the lengths of time that a rule with this window tests, in µs, ascending."""
    lengths = [window // 3, window]
    while lengths[-1] * 4 <= longest:
        lengths.append(lengths[-1] * 4)
    return np.array(lengths)


def fewest_units(length: Duration, *, share: float | None = None, values_per_unit: float = 1) -> int:
    """Return how many units a span of this length needs before the worst harm to all of them is significant.

    The rule allows a `share` of harmed units, or else limits a mean. In 15 minutes, a share of 5% takes 5 units, and a
    mean 400, because it allows for an outlier. A threshold that no harm can cross gives 1.
    """
    size = np.array([values_per_unit], float)
    terms = SpanMeans.terms(size * _WORST_MEAN, size, 1) if share is None else SpanShares.terms(size, size)
    sums = np.array(terms)[..., np.newaxis] * np.arange(1, _MOST_UNITS_TRIED)  # by term, span and number of units
    spans = SpanMeans.of_sums(sums) if share is None else SpanShares.of_sums(sums)
    surprise = spans.surprise(1 if share is None else share, is_above=True)
    return int(np.argmax(surprise >= _surprise_needed(np.array([length])))) + 1


def _surprise_needed(lengths: Integers) -> Floats:
    return np.asarray(_MIN_SURPRISE - np.log10(np.maximum(lengths / _SHORT_SPAN, 1)))


@dataclass(frozen=True)
class ThresholdTest:
    """The test of all variations in all sliding windows."""

    spans: SpanShares | SpanMeans
    lengths: Integers
    windows: Integers
    threshold: float
    minimum_units: Floats | float
    """For all variations, or a column with a row for each."""
    is_upper: bool = True

    @cached_property
    def is_tested(self) -> Booleans:
        """Which spans are tested in which sliding windows.

        Means and long spans change slowly, so they are tested less often.
        """
        is_frequent = (np.arange(len(self.lengths)) <= WINDOW_SPAN) & isinstance(self.spans, SpanShares)
        return np.asarray(is_frequent[:, np.newaxis] | (self.windows % SLOW_STEP == 0))

    @cached_property
    def clearest_span(self) -> Integers:
        """By variation and sliding window: the span that shows harm most clearly."""
        return np.asarray(self._significance.argmax(axis=0))

    @cached_property
    def reported_span(self) -> Integers:
        """The span that a signal reports, by variation and sliding window.

        It is the shortest span that covers the rule's window and has enough units, unless a longer span shows the harm
        more clearly.
        """
        has_enough = (self.spans.units >= self.minimum_units) & self.is_tested[:, np.newaxis]
        shortest: Integers = WINDOW_SPAN + has_enough[WINDOW_SPAN:].argmax(axis=0)
        return np.maximum(shortest, self.clearest_span)

    @cached_property
    def units(self) -> Floats:
        return np.choose(self.reported_span, self.spans.units)

    @cached_property
    def rate(self) -> Floats:
        """The share or the mean of the reported span; NaN with too few units."""
        return np.where(self.units >= self.minimum_units, np.choose(self.reported_span, self.spans.observed), np.nan)

    @cached_property
    def fires(self) -> Booleans:
        is_significant: Booleans = self._significance.max(axis=0) >= 1
        return is_significant & self.is_beyond(self.rate)

    def is_beyond(self, rate: Floats) -> Booleans:
        return rate > self.threshold if self.is_upper else rate < self.threshold

    def is_after(self, signal: Signal) -> Booleans:
        """Return which spans begin after a signal, by span and sliding window."""
        return self.windows - self.lengths[:, np.newaxis] >= signal.time

    def describe(self, variation: int, window: int) -> dict[str, float]:
        """Return the numbers of a signal: the counts and rate of the reported span, and the rate of a shorter span."""
        rates = self.spans.observed[:, variation, window]
        units = self.units[variation, window]
        span = self.reported_span[variation, window]
        shorter = min(self.clearest_span[variation, window], span - 1)

        numbers = {"units": units, "lately": rates[shorter], "lately_minutes": self.lengths[shorter] / MINUTE}
        if isinstance(self.spans, SpanMeans):
            return numbers | {"mean": rates[span]}
        return numbers | {"affected": rates[span] * units, "share": rates[span], "allowed": self.threshold}

    def has_recovered(self, variation: int, signal: Signal, shortest: Duration) -> Booleans:
        """Return in which sliding windows a span of at least `shortest` is within the threshold, and clearly better.

        A signal records only the rate at which it fired, and the harm may have grown since. So a clear drop compared
        with the next longer span also counts as better.
        """
        numbers = signal.evidence.numbers
        worst = max if self.is_upper else min
        harm = worst(numbers[name] for name in ("share", "mean", "lately", "incident_share") if name in numbers)
        surprise = np.maximum(self.spans.surprise(harm, is_above=not self.is_upper), self.spans.drop())

        is_better = (surprise >= self._required_surprise + _HYSTERESIS) & ~self.is_beyond(self.spans.estimate)
        is_eligible = self.is_tested & self.is_after(signal) & (self.lengths >= shortest)[:, np.newaxis]
        return np.asarray((is_better[:, variation] & is_eligible).any(axis=0))

    def is_unused(self, variation: int) -> Booleans:
        """Return in which sliding windows the variation has stopped getting units.

        Either a span has almost none of the units that the next longer span predicts, or the longest span is empty and
        lasts at least an hour.
        """
        units = self.spans.units[:, variation]
        lengths = self.lengths[:, np.newaxis]
        expected = np.diff(units, axis=0) * lengths[:-1] / np.diff(lengths, axis=0)
        is_empty = (units[-1] == 0) & (lengths[-1] >= HOUR)
        is_unused = np.vstack([has_stopped(expected, units[:-1]), is_empty])
        return np.asarray((is_unused & self.is_tested).any(axis=0))

    @property
    def _required_surprise(self) -> Floats:
        """The significance threshold of each time span, as -log10 of the p-value."""
        return _surprise_needed(self.lengths)[:, np.newaxis, np.newaxis]

    @cached_property
    def _significance(self) -> Floats:
        surprise = self.spans.surprise(self.threshold, is_above=self.is_upper)
        return np.where(self.is_tested[:, np.newaxis], surprise / self._required_surprise, 0)
