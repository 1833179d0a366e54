"""Notices that an event has gone silent, and that a new name has taken its place. Pure.

Silence alone is common: billing uploads once a week, or a feature is removed. So all of these must hold:

- The flag's traffic predicts 20 events, and the silence is twice as long as any other.
- Another name brings half of the predicted events, and had fewer events before.
- That name has the same fields, or it began just when the silence did. Otherwise each launch of an event would seem to
  replace the events that are still waiting for tonight's upload.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np

from signals.changed_data.change import DataChange, choose_similar
from signals.changed_data.sample import (
    MAX_UNREAD_EVENTS,
    UNREAD_GUARDRAILS,
    UNREAD_OUTCOMES,
    EventSample,
    SampledEvents,
)
from signals.changed_data.watch import EXPOSURES, DataWatch, EventSource
from sinks.formats.arrays import Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

_UNREAD: Final = {"outcome": UNREAD_OUTCOMES, "guardrail": UNREAD_GUARDRAILS}

_AT_ONCE: Final = 5
"""A name begins with a silence if no more than so many events are missing in between, or are too early."""


class _NamedEvents(NamedTuple):
    time: Integers
    usual_fields: frozenset[str]

    @classmethod
    def of(cls, events: SampledEvents) -> _NamedEvents:
        fields = events.field_names("values")
        usual_fields = fields.values[int(np.bincount(fields.codes).argmax())]
        return cls(events.time if len(events) == MAX_UNREAD_EVENTS else events.once_per_hour.time, usual_fields)


def find_replaced_event(watch: DataWatch, source: EventSource, sample: EventSample) -> Iterator[DataChange]:
    """Yield the silences of a metric's event in which another name has come instead."""
    events, exposures = sample.events_of(source), sample.events_of(EXPOSURES)
    if events is None or exposures is None:
        return
    time, visits = events.once_per_hour.time, exposures.once_per_hour.time
    own = _NamedEvents.of(events)._replace(time=time)

    # Silence number n follows event number n. The last one lasts up to the newest visit.
    ends = np.append(time[1:], max(visits[-1], time[-1]))
    silent_visits = np.searchsorted(visits, ends) - np.searchsorted(visits, time)
    long_silences = np.flatnonzero(silent_visits * _rate_without(silent_visits, time, visits) >= MIN_EXPECTED_HITS)
    long_silences = long_silences[long_silences + 1 >= MIN_EXPECTED_HITS]
    if not len(long_silences):
        return

    others = _read_other_names(watch, source, sample, since=int(time[MIN_EXPECTED_HITS // 2]))
    silences = {number: TimeSpan(int(time[number]) + 1, int(ends[number])) for number in long_silences.tolist()}
    new_names = {
        number: choose_similar(source.title, _find_successors(own, others, span, visits))
        for number, span in silences.items()
    }
    replaced = {number: name for number, name in new_names.items() if name}
    longest_other = int(np.delete(ends - time, [*replaced]).max(initial=0))

    for number, new_name in replaced.items():
        silence = silences[number]
        if silence.length > 2 * longest_other:
            new_times = others[new_name].time[silence.contains(others[new_name].time)]
            enough_at = int(new_times[min(MIN_EXPECTED_HITS, len(new_times)) - 1])
            yield DataChange(
                kind="replaced_event",
                watched=source,
                span=TimeSpan(int(new_times[0]), silence.until),
                noticed_at=max(enough_at, silence.since + 2 * longest_other),
                is_over=number < len(time) - 1,
                events=len(new_times),
                new_name=new_name,
            )


def _read_other_names(
    watch: DataWatch, source: EventSource, sample: EventSample, since: int
) -> dict[str, _NamedEvents]:
    """Return each other name that has first come after a time."""
    others = {}
    for other in (_UNREAD[source.kind], *watch.named_sources):
        if other.kind == source.kind and (events := sample.events_of(other)):
            names = events.texts("name")
            codes, first_rows = np.unique(names.codes, return_index=True)
            is_late = (events.time[first_rows] > since) & (np.bincount(names.codes)[codes] >= MIN_EXPECTED_HITS / 2)
            for code in codes[is_late].tolist():
                others[names.values[code]] = _NamedEvents.of(events.at(names.codes == code))
    return {name: events for name, events in others.items() if name not in source.names}


def _rate_without(silent_visits: Integers, time: Integers, visits: Integers) -> Floats:
    """Return the events per visit outside of each silence."""
    return np.asarray(len(time) / np.maximum(len(visits) - silent_visits, 1))


def _find_successors(
    own: _NamedEvents, others: Mapping[str, _NamedEvents], silence: TimeSpan, visits: Integers
) -> Iterator[str]:
    """Yield the names that fill a silence."""
    silent_visits = np.diff(np.searchsorted(visits, silence))
    [rate] = _rate_without(silent_visits, own.time, visits)
    needed = min(rate * silent_visits[0], MAX_UNREAD_EVENTS) / 2

    for name, other in others.items():
        earlier, until_end = np.searchsorted(other.time, silence).tolist()
        [visits_before_start] = np.diff(np.searchsorted(visits, [silence.since, other.time[0]]))
        begins_with_silence = max(earlier, rate * visits_before_start) <= _AT_ONCE
        if until_end - earlier >= max(needed, earlier) and (
            begins_with_silence or other.usual_fields == own.usual_fields
        ):
            yield name
