"""Compares the share of units beyond a bound, or the mean of a metric, with what a rule allows. Pure.

Each window is judged together with shorter and longer spans that end with it. The last third shows sudden harm in half
the time. The longer ones find harm at night, when there are few units, and rates that drift slowly.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import HOUR, MINUTE
from signals.signal import Signal
from signals.statistics.windows import surprise
from sinks.formats.arrays import Booleans, Integers
from sinks.population.silences import has_stopped
from sinks.unit_values.observations import Floats

_SURPRISE: Final = 6.0
"""A rate is not chance if so many affected units, or more, have a probability of 10 to the power of -6."""

_OFTEN: Final = 15 * MINUTE
"""µs from which on a span may be wrong more often, in proportion: there are fewer that do not overlap."""

SLOW_STEP: Final = 5 * MINUTE
"""µs between the ends of windows at which the longer spans and means are judged: they change slowly."""

_RECENT: Final = 3
"""The shortest span is this part of a window."""

_LONGER: Final = 4
"""By how much each longer span exceeds the one before."""

LONGEST_SPAN: Final = 6 * HOUR
"""µs that longer spans have at most; the window of a rule itself may be longer."""

_SURELY: Final = 2.0
"""By how much more surprising it must be that harm is over: else a signal would end and begin again while it lasts."""

_LONG: Final = HOUR
"""µs without any unit after which nobody is assigned to a variation, however few came before."""

_RARE: Final = 10
"""Values above so many times the bound are rare: a short span has none or too many by chance, so that of all counts."""

_UNSEEN: Final = 100.0
"""A value of so many means may exist that no unit had yet. Without it, a mean is too low until the first one comes."""

_MOST_RATIO: Final = 3.0
"""A mean counts as at most this many times its bound, so that a single extreme value never decides."""

_MOST_CALLS: Final = 20
"""In a test, a unit weighs at most as much as so many calls, so that one script neither hides harm nor fakes it."""

_FEW_UNITS: Final = 5
"""So few units count as one trial each, however alike their shares are."""

_ROUNDING: Final = 1e-6


class Look(NamedTuple):
    """What a rule looks at."""

    windows: Integers
    """Their ends, in µs."""
    lengths: Sequence[int]
    """Of the spans that end with each window, in µs; the second is that of the window itself."""
    variations: int
    minimum: float
    """Units that the numbers need."""


@dataclass(frozen=True, slots=True)
class Spans:
    """The units in the spans that end with each window: arrays by span, variation and window."""

    lengths: Integers
    """µs, by span."""
    units: Floats
    total: Floats
    """The rate times the units."""
    trials: Floats
    hits: Floats
    """What the binomial test of a share counts."""
    mean: Floats | None = None
    """The mean, with as many rare values as they usually are; None for shares."""
    noise: Floats | None = None
    """The variance of that."""

    @property
    def rate(self) -> Floats:
        """The share of affected units, or the mean as it was; 0 without units."""
        return self.total / np.maximum(self.units, 1)

    @property
    def needed(self) -> Floats:
        """The surprise from which on the rates of each span are not chance."""
        return _SURPRISE - np.log10(np.maximum(self.lengths / _OFTEN, 1))[:, np.newaxis, np.newaxis]

    def drop(self) -> Floats:
        """Return -log10 of the chance of so few affected units in each span, with the share of the next longer one.

        This is Chernoff's bound; 0 for means, and for the longest span.
        """
        drop = np.zeros_like(self.units)
        if self.mean is None:
            shares = np.clip(self.hits / np.maximum(self.trials, 1), 1e-9, 1 - 1e-9)
            short = shares[:-1]
            long = shares[1:]
            divergence = short * np.log10(short / long) + (1 - short) * np.log10((1 - short) / (1 - long))
            drop[:-1] = np.where(short < long, self.trials[:-1] * divergence, 0)
        return drop

    def surprise(self, true: float, *, is_above: bool) -> Floats:
        """Return -log10 of the chance of such rates, or ones farther above or below, if the true rate were this one.

        For a mean, that is the tail of a gamma distribution with this mean and its noise.
        """
        if self.mean is None or self.noise is None:
            affected = self.hits if is_above else self.trials - self.hits
            return surprise(self.trials, affected, true if is_above else 1 - true)
        with np.errstate(divide="ignore", invalid="ignore"):
            found, noise = self.mean, np.maximum(self.noise, 1e-300)
            ratio = np.clip(found / true, 1 / _MOST_RATIO, _MOST_RATIO) if true > 0 else np.ones_like(found)
            exponent = np.where((found > 0) & (true > 0), found**2 / noise * (ratio - 1 - np.log(ratio)), 0.0)
            exponent = np.where((found <= 0) | (true <= 0), (found - true) ** 2 / noise / 2, exponent)
            is_beyond = (found > true) if is_above else (found < true)
            return np.where(is_beyond & (self.units > 0), exponent / np.log(10), 0.0)


@dataclass(frozen=True, slots=True)
class Rates:
    """How close a rule is to firing, by variation and window, and the numbers behind that."""

    closeness: Floats
    length: Integers
    """How far the numbers look back, in µs."""
    numbers: Mapping[str, Floats]
    telling: Integers
    """The number of the span that shows harm most clearly."""
    spans: Spans
    is_judged: Booleans
    """Which spans count, by span, any variation, and window."""
    windows: Integers
    bound: float
    is_upper: bool

    def is_over(self, variation: int, signal: Signal, shortest: int = 0) -> Booleans:
        """Return in which windows the harm of a signal is over.

        It is if nobody is assigned to the variation any more, or if a span is within the bound, and that would be as
        unlikely with the harm of the signal as the signal was without it. A signal records only the beginning of its
        harm, so an equally clear drop from the time just before counts too. Spans below `shortest` µs show no recovery.
        """
        spans, lengths, numbers = self.spans, self.spans.lengths[:, np.newaxis], signal.evidence.numbers
        worst = max if self.is_upper else min
        harm = worst(numbers[name] for name in ("share", "mean", "lately") if name in numbers)
        rate, units = (spans.rate if spans.mean is None else spans.mean)[:, variation], spans.units[:, variation]
        is_over = rate <= self.bound if self.is_upper else rate >= self.bound
        recovery = np.maximum(spans.surprise(harm, is_above=not self.is_upper), spans.drop())
        is_over &= (recovery >= spans.needed + _SURELY)[:, variation]
        is_over &= (units > 0) & (lengths >= shortest) & (self.windows - lengths >= signal.time)
        before = np.diff(units, axis=0) * lengths[:-1] / np.diff(lengths, axis=0)  # in the rest of the next longer span
        is_over[:-1] |= has_stopped(before, units[:-1])
        is_over[-1] |= (units[-1] == 0) & (lengths[-1] >= _LONG)
        return np.any(is_over & self.is_judged[:, 0], axis=0)  # type: ignore[no-any-return]


def spans(window: int, longest: int = LONGEST_SPAN) -> list[int]:
    """Return the lengths of time that a rule with this window looks at, in µs, ascending."""
    lengths = [window // _RECENT, window]
    while lengths[-1] * _LONGER <= longest:
        lengths.append(lengths[-1] * _LONGER)
    return lengths


def judged(found: Spans, bound: float, look: Look, *, is_upper: bool = True) -> Rates:
    """Judge the spans of each window, of which the second is the rule's own window.

    The numbers are those of the shortest span from the window on that has enough units, or of a longer one if that is
    what shows the harm.
    """
    is_share, place = found.noise is None, np.arange(len(found.lengths))[:, np.newaxis, np.newaxis]
    is_judged = (look.windows % SLOW_STEP == 0) | (is_share & (place < 2))  # noqa: PLR2004
    surprises = found.surprise(bound, is_above=is_upper) / found.needed * is_judged
    telling = surprises.argmax(axis=0)
    is_enough = (found.units >= look.minimum) & is_judged
    shown = np.maximum(np.where(is_enough[1:].any(axis=0), is_enough[1:].argmax(axis=0), 0) + 1, telling)
    lately = np.where(telling < shown, telling, shown - 1)

    def at(place: Integers, values: Floats) -> Floats:
        return np.take_along_axis(values, place[np.newaxis], axis=0)[0]  # type: ignore[no-any-return]

    rate, units, closeness = at(shown, found.rate), at(shown, found.units), surprises.max(axis=0)
    if is_upper and bound > 0:
        closeness = np.minimum(closeness, rate / bound)
    else:
        closeness = np.where(rate > bound if is_upper else rate < bound, closeness, 0.0)
    numbers = {"units": units, "lately": at(lately, found.rate), "lately_minutes": found.lengths[lately] / MINUTE}
    if is_share:
        numbers |= {"affected": at(shown, found.total), "share": rate, "allowed": np.full_like(rate, bound)}
    else:
        numbers["mean"] = rate
    closeness = np.where(units >= look.minimum, closeness, 0.0)
    return Rates(closeness, found.lengths[shown], numbers, telling, found, is_judged, look.windows, bound, is_upper)


def share_terms(affected: Floats, size: Floats) -> list[Floats]:
    """Return what each unit adds to `share_spans`, given its size and how much of it is affected."""
    weight = np.minimum(size, _MOST_CALLS)
    hits = affected / np.maximum(size, 1) * weight
    return [np.sign(size), size, affected, weight, hits, weight**2, hits * weight, hits**2]


def share_spans(lengths: Integers, sums: Floats) -> Spans:
    """Return the share of each span, given the sums of `share_terms`.

    The calls of a unit resemble each other. So the test has as many trials as would give the variance between the
    units: one per unit if each is affected wholly or not at all. Few units say little about that variance.
    """
    units, size, affected, weight, hits, weight_squares, products, hit_squares = sums
    share = np.clip(hits / np.maximum(weight, 1), 0, 1)
    residuals = np.maximum(hit_squares - 2 * share * products + share**2 * weight_squares, 0)
    greatest = share * (1 - share) * weight_squares
    resemblance = np.divide(residuals, greatest, out=np.ones_like(share), where=greatest > _ROUNDING)
    resemblance = np.minimum(resemblance + _FEW_UNITS / np.maximum(units, 1), 1)

    trials = weight**2 / np.maximum(weight_squares, 1) / resemblance
    total = np.round(affected * units / np.maximum(size, 1), 9) + 0.0  # without the rounding errors of running sums
    return Spans(lengths, units, total, trials, share * trials)


def mean_terms(total: Floats, size: Floats, bound: float) -> list[Floats]:
    """Return what each unit adds to `mean_spans`, given its size and total. Values far above the bound are rare."""
    weight = np.minimum(size, _MOST_CALLS)
    value = total / np.maximum(size, 1)
    is_rare = (np.abs(value) > _RARE * abs(bound)) & (bound != 0)
    usual, rare = value * weight * ~is_rare, value * weight * is_rare
    return [np.sign(size), size, total, weight, usual, usual**2, rare, rare**2]


def mean_spans(lengths: Integers, sums: Floats) -> Spans:
    """Return the mean of each span, given the sums of `mean_terms`.

    A short span has too few rare values, or too many, by chance. So they count as often as in the longest span, and as
    many times the usual ones as there: if every call costs twice as much, the rare ones do as well.
    """
    units, size, total, weight, usual, usual_squares, rare, rare_squares = sums
    count = np.maximum(weight, 1)
    many, all_usual, all_rare = count[-1], usual[-1], rare[-1]
    noise = (rare_squares[-1] + (_UNSEEN * (all_usual + all_rare) / many) ** 2) / many**2
    with_usual = np.clip(all_rare / np.where(all_usual == 0, np.inf, all_usual), 0, 1)

    mean = (1 + with_usual) * usual / count + (all_rare - with_usual * all_usual) / many
    noise = noise + (1 + with_usual) ** 2 * usual_squares / count**2
    total = total * units / np.maximum(size, 1)
    return Spans(lengths, units, total, units, total, mean, noise)
