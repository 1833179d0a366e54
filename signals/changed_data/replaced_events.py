"""Notices that an event has gone silent, and that a new name has taken its place. Pure.

Silence alone is common: billing uploads once a week, or a feature is removed. So all of these must hold:

- The flag's traffic predicts 20 events, and the silence is twice as long as any other.
- Another name brings half of the predicted events, and had fewer events before.
"""

from collections.abc import Iterator, Mapping
from difflib import SequenceMatcher
from typing import Final

import numpy as np

from signals.changed_data.change import DataChange
from signals.changed_data.sample import MAX_UNREAD_EVENTS, UNREAD_GUARDRAILS, UNREAD_OUTCOMES, EventSample
from signals.changed_data.watch import EXPOSURES, DataWatch, EventSource
from sinks.formats.arrays import Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS
from unit_metrics.kernel.spans import TimeSpan

_UNREAD: Final = {"outcome": UNREAD_OUTCOMES, "guardrail": UNREAD_GUARDRAILS}


def find_replaced_event(watch: DataWatch, source: EventSource, sample: EventSample) -> Iterator[DataChange]:
    """Yield the silences of a metric's event in which another name has come instead."""
    events, exposures = sample.events_of(source), sample.events_of(EXPOSURES)
    if events is None or exposures is None:
        return
    time, visits = events.once_per_hour().time, exposures.once_per_hour().time

    # Silence number n follows event number n. The last one lasts up to the newest visit.
    ends = np.append(time[1:], max(visits[-1], time[-1]))
    silent_visits = np.searchsorted(visits, ends) - np.searchsorted(visits, time)
    expected = silent_visits * len(time) / np.maximum(len(visits) - silent_visits, 1)
    long_silences = np.flatnonzero(expected >= MIN_EXPECTED_HITS)
    long_silences = long_silences[long_silences + 1 >= MIN_EXPECTED_HITS]
    if not len(long_silences):
        return

    others = _read_other_names(watch, source, sample, since=int(time[MIN_EXPECTED_HITS // 2]))
    silences = {number: TimeSpan(int(time[number]) + 1, int(ends[number])) for number in long_silences.tolist()}
    new_names = {number: _find_new_name(source, others, span, expected[number]) for number, span in silences.items()}
    replaced = {number: name for number, name in new_names.items() if name}
    longest_other = int(np.delete(ends - time, [*replaced]).max(initial=0))

    for number, new_name in replaced.items():
        silence = silences[number]
        if silence.length > 2 * longest_other:
            new_times = others[new_name][silence.contains(others[new_name])]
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


def _read_other_names(watch: DataWatch, source: EventSource, sample: EventSample, since: int) -> dict[str, Integers]:
    """Return the times of each other name that has first come after a time."""
    times = {}
    for other in (_UNREAD[source.kind], *watch.named_sources):
        if other.kind == source.kind and (events := sample.events_of(other)):
            names = events.texts("name")
            codes, first_rows = np.unique(names.codes, return_index=True)
            is_late = (events.time[first_rows] > since) & (np.bincount(names.codes)[codes] >= MIN_EXPECTED_HITS / 2)
            for code in codes[is_late].tolist():
                own = events.at(names.codes == code)
                times[names.values[code]] = own.time if len(own) >= MAX_UNREAD_EVENTS else own.once_per_hour().time
    return {name: own_times for name, own_times in times.items() if name not in source.names}


def _find_new_name(
    source: EventSource, others: Mapping[str, Integers], silence: TimeSpan, expected: float
) -> str | None:
    """Return the name that fills a silence. Of several, return the most similar."""
    fitting = []
    for name, times in sorted(others.items()):
        earlier, until_end = np.searchsorted(times, silence).tolist()
        needed = min(expected / 2, MAX_UNREAD_EVENTS / 2)
        if until_end - earlier >= max(needed, earlier):
            fitting.append(name)
    return max(
        fitting, key=lambda name: SequenceMatcher(None, name.lower(), source.title.lower()).ratio(), default=None
    )
