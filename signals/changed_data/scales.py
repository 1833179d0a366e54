"""Notices that a number has changed its scale, or that a latency is impossible. Pure.

A scale has changed if the median of ten values is 30 times above or below that of the last seven days, and beyond their
1st or 99th percentile. Each variation has its own past, since real models differ 500-fold in cost. A cost is taken per
token and model, so that longer documents or another model are no change.

A latency has no such test, because a cache makes it 100 times shorter. It is impossible if the median of ten paid calls
is under 50 ms. In 37 real series, the quickest ten calls took 245 ms.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from contracts.durations import HOUR, Instant
from signals.changed_data.change import MIN_PAST_EVENTS, DataChange
from signals.changed_data.runs import PAST, ChangedRun, extend_run, find_habit
from signals.changed_data.sample import NO_FLAG, EventSample, SampledEvents
from signals.changed_data.watch import EXPOSURES, Measure, WatchedField
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

ReadAll = Callable[[TimeSpan], EventSample]
"""Returns all events of a short span, without sampling."""

MIN_LATENCY_MS: Final = 50

_MEDIAN_OF: Final = 10
_MIN_STEP: Final = math.log(30)
_MAX_PAST_VALUES: Final = 3_000
_STRAY_VALUES: Final = 2

_CHANGED_SCORE: Final = 2.0
_MAX_DROP: Final = 10
"""A changed value outweighs two others, so that a run survives a rollout to half of the pods. Ten others end it."""

_TIME_FACTORS: Final = (60, 1_000, 3_600, 60_000, 1_000_000)
_FACTORS: Final = tuple(10**power for power in range(2, 10))

_Group = tuple[str, str | None, bool]
"""The values that share a past: those of one variation and, for a cost, one model and with or without tokens."""


class _Sizes(NamedTuple):
    """The values of a field other than 0, in order of time."""

    time: Integers
    value: Floats
    size: Floats
    """The logarithm of the value, or of the cost per token."""
    group: DictionaryColumn

    def at(self, is_kept: Booleans) -> _Sizes:
        rows = np.flatnonzero(is_kept)
        return _Sizes(self.time[rows], self.value[rows], self.size[rows], self.group.take(rows))


class _Step(NamedTuple):
    """An alarm, with what tells changed values from usual ones."""

    time: Instant
    group: _Group
    distance: float
    """From the usual size to the changed size."""
    usual: Mapping[_Group, float]
    """A group without a past has that of the alarm's group."""

    def usual_of(self, sizes: _Sizes) -> Floats:
        by_group = [self.usual.get(group, self.usual[self.group]) for group in sizes.group.values]
        return np.asarray(np.array(by_group, float)[sizes.group.codes])

    def are_changed(self, sizes: _Sizes) -> Booleans:
        return (sizes.size - self.usual_of(sizes)) / self.distance > 1 / 2


def find_changed_scale(
    field: WatchedField, measure: Measure, sample: EventSample, read_all: ReadAll | None = None
) -> Iterator[DataChange]:
    """Yield the times in which a field has another scale. With `read_all`, they are exact enough for a correction."""
    sampled = _read_sizes(field, measure, sample, once_per_hour=True)
    if sampled is None:
        return
    for has_flag in (True, False):  # events without a flag have another producer
        sizes = sampled.at(sampled.group.where(lambda variation, *_: variation != NO_FLAG) == has_flag)
        while step := _find_step(sizes, measure):
            is_affected, variations = _find_affected(sizes, step)
            affected = sizes.at(is_affected)
            scores, run = _find_run(affected, step)

            is_done = find_habit(affected.time, scores, run.alarm, _MAX_DROP)
            if is_done is None:
                change = _describe(field, measure, affected, run, step)
                change = replace(change, variations=variations, has_flag=has_flag)
                yield _sharpen(change, measure, step, affected.time, read_all) if read_all else change
                is_done = change.span.contains(affected.time)
            is_affected[is_affected] = is_done
            sizes = sizes.at(~is_affected)


def _read_sizes(field: WatchedField, measure: Measure, sample: EventSample, *, once_per_hour: bool) -> _Sizes | None:
    events = sample.events_of(field.source)
    if events is None:
        return None
    value = events.values_of(field)
    is_used = np.isfinite(value) & (value > 0 if measure in {"cost", "latency"} else value != 0)
    if field.source.has_calls and measure != "cost":
        is_used &= events.numbers("is_paid")
    events = events.at(is_used).once_per_hour if once_per_hour else events.at(is_used)
    if not len(events):
        return None

    value = np.abs(events.values_of(field))
    tokens = events.numbers("tokens") if measure == "cost" else np.zeros(len(events))
    one_group = np.zeros(len(events), np.int64)
    models = _find_models(events, sample) if measure == "cost" else DictionaryColumn(one_group, [None])
    groups = events.texts("variation").zip_with(models, DictionaryColumn(one_group + (tokens > 0), [False, True]))
    return _Sizes(events.time, value, np.log(value) - np.log(np.maximum(tokens, 1), dtype=float), groups)


def _find_models(events: SampledEvents, sample: EventSample) -> DictionaryColumn:
    """Return the model of each call: that of its unit's last exposure, or else that of its variation's last."""
    exposures = sample.events_of(EXPOSURES)
    if exposures is None:
        return DictionaryColumn(np.zeros(len(events), np.int64), [None])
    models = exposures.texts("model")
    numbers = {name: number for number, name in enumerate(exposures.texts("variation").values)}
    own, of_exposures = (
        rows.texts("variation").map_to_integers(lambda name: numbers.get(name, -1)) for rows in (events, exposures)
    )

    by_unit = _find_last(exposures.numbers("unit"), exposures.time, events.numbers("unit"), events.time)
    is_recent = (by_unit >= 0) & (events.time - exposures.time[by_unit] < HOUR)
    rows = np.where(is_recent, by_unit, _find_last(of_exposures, exposures.time, own, events.time))
    return DictionaryColumn(np.where((rows < 0) | (own < 0), 0, models.codes[rows] + 1), [None, *models.values])


def _find_last(keys: Integers, times: Integers, wanted_keys: Integers, wanted_times: Integers) -> Integers:
    """Return the last row with each wanted key up to its time; -1 if there is none."""
    all_keys = np.concatenate([keys, wanted_keys])
    order = np.lexsort([np.concatenate([times, wanted_times]), all_keys])
    last = order[np.maximum.accumulate(np.where(order < len(keys), np.arange(len(order)), 0))]
    rows = np.empty(len(order), np.int64)
    rows[order] = np.where((last < len(keys)) & (all_keys[last] == all_keys[order]), last, -1)
    return rows[len(keys) :]


def _find_step(sizes: _Sizes, measure: Measure) -> _Step | None:
    """Return the first alarm of any group."""
    find_alarm = _find_quick_calls if measure == "latency" else _find_far_median
    by_group = {group: sizes.at(sizes.group.codes == code) for code, group in enumerate(sizes.group.values)}
    alarms = [(alarm, group) for group, own in by_group.items() if (alarm := find_alarm(own))]
    if not alarms:
        return None
    (window, usual, changed), group = min(alarms, key=lambda found: (found[0].window.until, found[1][0]))

    pasts = {
        other: own.size[TimeSpan(window.since - PAST, window.since).contains(own.time)]
        for other, own in by_group.items()
    }
    usuals = {other: float(np.median(past)) for other, past in pasts.items() if len(past) and measure != "latency"}
    step = _Step(window.until, group, changed - usual, usuals | {group: usual})
    own = by_group[group].at(window.contains(by_group[group].time))
    return step._replace(time=int(own.time[step.are_changed(own)][-1]))


class _Alarm(NamedTuple):
    window: TimeSpan
    usual: float
    changed: float


def _find_quick_calls(sizes: _Sizes) -> _Alarm | None:
    """Return the first ten calls of which most are too quick. The limit lies midway between both sizes."""
    if len(sizes.time) < _MEDIAN_OF:
        return None
    quick_counts = sliding_window_view(sizes.value < MIN_LATENCY_MS, _MEDIAN_OF).sum(axis=1)
    starts = np.flatnonzero(quick_counts > _MEDIAN_OF / 2)
    limit, half_step = math.log(MIN_LATENCY_MS), math.log(1_000) / 2
    return _Alarm(_window_at(sizes, int(starts[0])), limit + half_step, limit - half_step) if len(starts) else None


def _find_far_median(sizes: _Sizes) -> _Alarm | None:
    """Return the first ten values whose median is far from their past."""
    if len(sizes.time) < MIN_PAST_EVENTS + _MEDIAN_OF or np.ptp(sizes.size) < _MIN_STEP:
        return None
    ordered = np.sort(sliding_window_view(sizes.size, _MEDIAN_OF), axis=1)
    lower, upper = ordered[:, _MEDIAN_OF // 2 - 1], ordered[:, _MEDIAN_OF // 2]

    # Windows share a past in blocks, each a tenth as long as its past. That past ends before the block.
    start = MIN_PAST_EVENTS
    while start < len(ordered):
        oldest = min(int(np.searchsorted(sizes.time, sizes.time[start] - PAST)), start - MIN_PAST_EVENTS)
        past = np.sort(sizes.size[oldest : start : (start - oldest) // _MAX_PAST_VALUES + 1])
        low, usual, high = past[len(past) // 100], past[len(past) // 2], past[-1 - len(past) // 100]

        block = slice(start, start + max((start - oldest) // 10, _MEDIAN_OF))
        is_far = (lower[block] > max(high, usual + _MIN_STEP)) | (upper[block] < min(low, usual - _MIN_STEP))
        if is_far.any():
            first = start + int(is_far.argmax())
            return _Alarm(_window_at(sizes, first), float(usual), _median_of_far(ordered[first], float(usual)))
        start = block.stop
    return None


def _median_of_far(sizes: Floats, usual: float) -> float:
    return float(np.median(sizes[np.abs(sizes - usual) >= _MIN_STEP]))


def _window_at(sizes: _Sizes, start: int) -> TimeSpan:
    return TimeSpan(int(sizes.time[start]), int(sizes.time[start + _MEDIAN_OF - 1]) + 1)


def _find_run(sizes: _Sizes, step: _Step) -> tuple[Floats, ChangedRun]:
    is_changed = step.are_changed(sizes)
    scores = np.where(is_changed, _CHANGED_SCORE, -1)
    alarm = int(np.flatnonzero(is_changed & (sizes.time == step.time))[0])
    return scores, extend_run(scores, alarm, _MAX_DROP)


def _find_affected(sizes: _Sizes, step: _Step) -> tuple[Booleans, tuple[str, ...]]:
    """Return the values of the variations that have changed, and their names if another variation has not."""
    own = sizes.at(sizes.group.codes == sizes.group.values.index(step.group))
    _, run = _find_run(own, step)
    during = sizes.at(run.span(own.time).contains(sizes.time))

    variations = during.group.map_to_values(lambda variation, *_: variation)
    totals = np.bincount(variations.codes, np.where(step.are_changed(during), _CHANGED_SCORE, -1))
    alarmed, *_ = step.group
    unchanged = {variations.values[code] for code in np.flatnonzero(totals < 0).tolist()} - {alarmed}
    changed = {variations.values[code] for code in np.flatnonzero(totals > 0).tolist()} | {alarmed}
    if not unchanged:
        return np.ones(len(sizes.time), bool), ()
    return sizes.group.where(lambda variation, *_: variation in changed), (*sorted(changed),)


def _describe(field: WatchedField, measure: Measure, sizes: _Sizes, run: ChangedRun, step: _Step) -> DataChange:
    span = run.span(sizes.time)
    during = sizes.at(span.contains(sizes.time))
    changed = during.at(step.are_changed(during))
    distance = float(np.median(changed.size - step.usual_of(changed)))

    # If all values have changed, chance puts about as many of them too far beyond the new scale as near the old scale.
    progress = (during.size - step.usual_of(during)) / distance
    by_chance = 2 * np.count_nonzero(progress > 3 / 2) + _STRAY_VALUES + len(progress) // 100

    factors = _TIME_FACTORS if measure == "duration" else _FACTORS
    nearest_factor = min(factors, key=lambda each: abs(math.log(each) - abs(distance)))
    factor = 1_000 if measure == "latency" else nearest_factor
    return DataChange(
        kind="impossible_latency" if measure == "latency" else "scale",
        watched=field,
        span=span,
        noticed_at=step.time,
        is_over=run.is_over,
        events=len(changed.time),
        changed=float(np.quantile(changed.value, 0.5, method="lower")),  # the mean of two huge values would overflow
        factor=factor if step.distance > 0 else 1 / factor,
        is_mixed=bool(np.count_nonzero(progress < 1 / 2) > by_chance),
    )


def _sharpen(change: DataChange, measure: Measure, step: _Step, sampled: Integers, read_all: ReadAll) -> DataChange:
    """Move the ends of a change to its first and last event, among those between the nearest sampled events."""
    assert isinstance(change.watched, WatchedField)  # noqa: S101 - for the type checker
    field = change.watched

    def is_affected(variation: str, *_: object) -> bool:
        return variation in change.variations if change.variations else (variation != NO_FLAG) == change.has_flag

    def read_changed(edge: int) -> tuple[Integers, Floats]:
        """Return the times and scores of all events near a sampled row."""
        since = int(sampled[edge - 3]) if edge >= 3 else int(sampled[0]) - HOUR  # noqa: PLR2004
        until = int(sampled[edge + 2]) + 1 if edge + 2 < len(sampled) else int(sampled[-1]) + HOUR
        sizes = _read_sizes(field, measure, read_all(TimeSpan(since, until)), once_per_hour=False)
        if sizes is None:
            return np.zeros(0, np.int64), np.zeros(0)
        sizes = sizes.at(sizes.group.where(is_affected))
        return sizes.time, np.where(step.are_changed(sizes), 1.0, -1.0)

    since, until = change.span
    first, end = np.searchsorted(sampled, change.span).tolist()
    time, scores = read_changed(first)
    if (scores > 0).any():
        since = int(time[np.cumsum(scores[::-1])[::-1].argmax()])
    time, scores = read_changed(end) if change.is_over else (time, scores[:0])
    if (scores > 0).any():
        until = int(time[np.cumsum(scores).argmax()]) + 1
    return replace(change, span=TimeSpan(since, max(until, since + 1)))
