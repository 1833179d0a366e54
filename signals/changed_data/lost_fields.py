"""Notices that a field or an attribute goes, while its events still come. Pure.

Its share must fall by a third, with a chance below e^-20. That alone is common, as when a campaign brings guests. So
one of these must hold too:

- 98% of the events had it.
- A new name takes its place.
- 75% had it, and now 100 events in a row lack it.

An attribute that had only excluded values is a *mark*, such as `staff: true`. If 75% had it, the service was not yet
open to other users, and their arrival is no loss.
"""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from contracts.wire.spellings import is_same_field
from signals.changed_data.change import MIN_PAST_EVENTS, DataChange, choose_similar
from signals.changed_data.runs import PAST, ChangedRun, extend_run, find_habit
from signals.changed_data.sample import NO_FLAG, SampledEvents
from signals.changed_data.watch import DataWatch, WatchedField
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS, is_negligible, running_total
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

_LENGTHS: Final = (3, 4, 6, 9, 14, 25, 50, 100, 200, 400, 800)
"""The numbers of consecutive events that are compared with their past."""

_MAX_KEPT_SHARE: Final = 2 / 3
_NEARLY_ALL: Final = 0.98
_MOST: Final = 0.75
_LONG_ABSENCE: Final = 100
_MAX_NEW_NAMES: Final = 20
_MAX_DROP: Final = 20
"""About 30 events in a row with the field end a change."""


class _Alarm(NamedTuple):
    row: int
    """The last of the compared events that lacks the field."""
    usual_share: float


class _FieldUse(NamedTuple):
    """Events in order of time, with the names of their fields."""

    time: Integers
    variation: DictionaryColumn
    has_field: Booleans
    is_excluded: Booleans
    """Whether the field has a value that the flag file excludes."""
    names: DictionaryColumn

    def at(self, is_kept: Booleans) -> _FieldUse:
        rows = np.flatnonzero(is_kept)
        return _FieldUse(
            self.time[rows],
            self.variation.take(rows),
            self.has_field[rows],
            self.is_excluded[rows],
            self.names.take(rows),
        )

    def find_new_names(self, usual: _FieldUse | None = None) -> dict[str, Booleans]:
        """Return the names that the first `usual` events lack, each with the events that have it but not the field."""
        lacking_codes = np.unique(self.names.codes[~self.has_field])
        first_codes = np.unique((usual or self).names.codes[:MIN_PAST_EVENTS])
        in_lacking, in_first = (
            {name for code in codes.tolist() for name in self.names.values[code]}
            for codes in (lacking_codes, first_codes)
        )
        new_names = sorted(in_lacking - in_first)
        return {name: _have(self.names, name) & ~self.has_field for name in new_names[:_MAX_NEW_NAMES]}


def begins_with_field(watch: DataWatch, field: WatchedField, events: SampledEvents) -> bool:
    """Return whether the first events all have a field, and are enough for a past."""
    first = np.flatnonzero(events.numbers("is_answer")) if field.source.has_calls else np.arange(len(events))
    if len(first) < MIN_PAST_EVENTS:
        return False
    return bool(_read_use(watch, field, events.at(first[:MIN_PAST_EVENTS])).has_field.all())


def find_lost_field(watch: DataWatch, field: WatchedField, events: SampledEvents) -> Iterator[DataChange]:
    """Yield the times in which a field is lost.

    Failed calls lack fields too. If no call shows that it was answered, only a new name tells a loss from an outage.
    """
    if not field.source.has_calls:
        return _find_losses(watch, field, events)
    if (is_answer := events.numbers("is_answer")).any():
        return _find_losses(watch, field, events.at(is_answer))
    return (loss for loss in _find_losses(watch, field, events) if loss.new_name)


def _find_losses(watch: DataWatch, field: WatchedField, events: SampledEvents) -> Iterator[DataChange]:
    """Yield the losses in all variations, and then those in single ones."""
    if _read_use(watch, field, events).has_field.all():
        return
    use = _read_use(watch, field, events.once_per_hour)

    # A variation that never had the field loses nothing, also if it gets all users back.
    codes = np.unique(use.variation.codes[use.has_field])
    is_left = np.isin(use.variation.codes, codes)
    groups = [use.variation.codes == code for code in codes if len(codes) > 1]
    for is_in_group in [is_left.copy(), *groups]:
        while alarm := _find_alarm(rest := use.at(is_left & is_in_group)):
            scores = _score(rest.has_field, alarm.usual_share)
            is_done = find_habit(rest.time, scores, alarm.row, _MAX_DROP)
            if is_done is None:
                run = extend_run(scores, alarm.row, _MAX_DROP)
                is_done = run.span(rest.time).contains(rest.time)
                variations = _find_variations(use.at(is_left & run.span(rest.time).contains(use.time)), alarm)
                yield _describe(field, rest, run, alarm, variations)
            is_left[np.flatnonzero(is_left & is_in_group)[is_done]] = False


def _describe(
    field: WatchedField, use: _FieldUse, run: ChangedRun, alarm: _Alarm, variations: tuple[str, ...]
) -> DataChange:
    is_changed = run.span(use.time).contains(use.time)
    if variations:
        is_changed &= use.variation.where(variations.__contains__)
    lost = (alarm.usual_share - use.has_field[is_changed]).sum()
    new_names = {name: has & is_changed for name, has in use.find_new_names().items()}
    new_name = choose_similar(field.name, (name for name, has in new_names.items() if has.sum() >= max(lost / 2, 1)))

    # A rare field is absent from many events anyway, so its successor tells the time better.
    first, last = use.time[new_names[new_name] if new_name else is_changed][[0, -1]].tolist()
    span = TimeSpan(first, last + 1 if run.is_over else run.span(use.time).until)
    changed = use.at(is_changed & span.contains(use.time))
    return DataChange(
        kind="lost_field",
        watched=field,
        span=span,
        noticed_at=int(use.time[alarm.row]),
        is_over=run.is_over,
        events=int(np.count_nonzero(~changed.has_field)),
        variations=variations,
        new_name=new_name,
        usual=alarm.usual_share,
        changed=float(changed.has_field.mean()),
    )


def _read_use(watch: DataWatch, field: WatchedField, events: SampledEvents) -> _FieldUse:
    columns = {"value": ["values"], "attribute": ["attributes"], "condition": ["values", "attributes"]}[field.use]
    first, *others = map(events.field_names, columns)
    names = first.zip_with(*others).map_to_values(frozenset.union)

    use = _FieldUse(events.time, events.texts("variation"), _have(names, field.name), events.are_excluded(field), names)
    if field.use == "attribute" and (excluded := watch.excluded_values.get(field.name)) and None not in excluded:
        # The flag file has repaired a rename if it excludes the same values under the new name. That name may be
        # among the first events, once the rename is as old as the sample.
        is_usual = use.has_field & ~use.is_excluded & (np.arange(len(use.time)) < MIN_PAST_EVENTS)
        for name, is_used in use.find_new_names(use.at(is_usual) if is_usual.any() else None).items():
            if {*excluded} <= {*watch.excluded_values.get(name, ())}:
                use = use._replace(has_field=use.has_field | is_used)
    return use


def _have(names: DictionaryColumn, field: str) -> Booleans:
    return names.where(lambda own: any(is_same_field(name, field) for name in own))


def _find_alarm(use: _FieldUse) -> _Alarm | None:
    """Return the first loss of the field. A window of events is compared with the seven days before it."""
    if use.has_field.all():
        return None
    hits, unexcluded_hits = running_total(use.has_field), running_total(use.has_field & ~use.is_excluded)
    new_hits = [running_total(is_used) for is_used in use.find_new_names().values()]
    starts = np.arange(MIN_PAST_EVENTS, len(use.time))
    oldest = np.minimum(np.searchsorted(use.time, use.time[starts] - PAST), starts - MIN_PAST_EVENTS)
    past_shares = (hits[starts] - hits[oldest]) / (starts - oldest)
    was_open = (past_shares < _MOST) | (unexcluded_hits[starts] > unexcluded_hits[oldest])

    alarms = []
    for length in _LENGTHS:
        shares = (hits[MIN_PAST_EVENTS + length :] - hits[MIN_PAST_EVENTS:-length]) / length
        fallen = np.flatnonzero((shares < _MAX_KEPT_SHARE * past_shares[: len(shares)]) & was_open[: len(shares)])
        start, first, share, past_share = starts[fallen], oldest[fallen], shares[fallen], past_shares[fallen]
        usual = past_share * (start - first) / (start - first + 1)  # below 1, so that an absence has a chance

        is_explained = (past_share >= _NEARLY_ALL) | (past_share >= _MOST) & (share == 0) & (length >= _LONG_ABSENCE)
        for totals in new_hits:
            new_share = (totals[start + length] - totals[start]) / length
            was_rare = is_negligible((totals[start] - totals[first]) / (start - first), new_share)
            is_explained |= was_rare & _fills(new_share, lost=usual - share)

        if len(found := np.flatnonzero(is_explained & (length * _divergence(share, usual) >= MIN_EXPECTED_HITS))):
            end = start[found[0]] + length
            alarms.append(_Alarm(int(np.flatnonzero(~use.has_field[:end])[-1]), float(usual[found[0]])))
    return min(alarms, default=None)


def _fills(new: Floats | float, lost: Floats | float) -> Booleans:
    return np.asarray((new >= lost / 2) & (new <= 2 * lost))


def _divergence(share: Floats, usual: Floats) -> Floats:
    """Return the Kullback-Leibler divergence D. A share this low in n events has a chance of at most e^(-nD)."""
    of_hits = share * np.log(np.maximum(share, 1e-12) / usual)
    return np.asarray(of_hits + (1 - share) * np.log((1 - share) / (1 - usual)))


def _score(has_field: Booleans, usual_share: float) -> Floats:
    """Return each event's log likelihood ratio of half the usual share against that share."""
    usual = min(usual_share, _NEARLY_ALL)
    return np.where(has_field, math.log(1 / 2), math.log((1 - usual / 2) / (1 - usual)))


def _find_variations(changed: _FieldUse, alarm: _Alarm) -> tuple[str, ...]:
    """Return the variations that lack the field; none if no variation has clearly kept it."""
    totals = np.bincount(changed.variation.codes, _score(changed.has_field, alarm.usual_share))
    names = sorted(changed.variation.values[code] for code in np.flatnonzero(totals > 0).tolist())
    return (*names,) if totals.min() < -1 and NO_FLAG not in names else ()
