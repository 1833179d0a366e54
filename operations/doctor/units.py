"""Checks IDs: one that many units share, one of several events, and events of units that were never exposed."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from contracts.events import HEARTBEAT_EVENT
from contracts.flags import Metric
from contracts.text import shortened
from operations.doctor.findings import LEAST_RECORDS, Detail, Finding, Fine, NotChecked, Result, Share
from operations.doctor.sample import FlagSample, SampledEvent, TopicsSample

CROWD: Final = 50  # exposures that no unit has alone if they are also a tenth of the flag's
CROWDED: Final = 0.1

_LONGEST: Final = 40  # characters of an ID
_LONG: Final = 16  # characters of an ID that stays unique without its punctuation, as a UUID does


def check_shared_ids(flag: FlagSample) -> Iterator[Result]:
    """Check that units differ in their IDs."""
    if (shared := shared_id(flag.exposures)) is not None:
        places = [event.place for event in flag.exposures if event.unit == shared]
        seen = f"{Share(len(places), len(flag.exposures))} exposures are of one unit."
        yield Finding("shared_unit_id", seen, [Detail(f"its ID is {shortened(shared, _LONGEST)}", places[0])])


def shared_id(exposures: Sequence[SampledEvent]) -> str | None:
    """Return the unit ID that so many exposures of a flag have that it must stand for several units."""
    [(unit, count)] = Counter(event.unit for event in exposures).most_common(1) or [("", 0)]
    return unit if count >= max(CROWD, CROWDED * len(exposures)) else None


def check_event_ids(sample: TopicsSample) -> Iterator[Result]:
    """Check that the events of a unit differ in their IDs."""
    details = []
    for topic in sample.topics:
        events = [event for event in topic.accepted if event.event_id is not None]
        counted = {content for event in events if not event.is_duplicate for content in _contents(event)}
        reused = sum(event.is_duplicate and counted.isdisjoint(_contents(event)) for event in events)
        if (part := Share(reused, len(events))).matters:
            details.append(Detail(f"{topic.name}: {part} events have the ID of an earlier one"))
    if details:
        yield Finding("reused_event_id", "Different events of a unit have the same eventId.", details)


def _contents(event: SampledEvent) -> tuple[object, object]:
    """Return what a mere repetition has in common with its original: its bytes, or else what it says."""
    return (event.unit, event.checksum), (event.flag, event.unit, event.name, event.time, *sorted(event.values.items()))


def check_unit_events(sample: TopicsSample) -> Iterator[Result]:
    """Name the events without a flag that no metric reads."""
    read = {(metric.reads, metric.event) for flag in sample.flags for metric in flag.metrics}
    sent = {(topic.kind, event.name) for topic in sample.topics for event in topic.unit_events}
    sent.discard(("outcome", HEARTBEAT_EVENT))
    if unread := sorted(name for _, name in sent - read):
        yield Fine(f"some events name no flag, and no metric reads them: {', '.join(unread)}")


def check_sources(flag: FlagSample) -> Iterator[Result]:
    """Check for each metric that some of its events without a flag have the ID of an exposed unit.

    Most of their units may never be exposed.
    """
    sources = {(metric.reads, metric.event, metric.unit): metric for metric in flag.metrics if metric.table is None}
    for metric in sources.values() if flag.exposures else ():
        if units := {event.unit for event in flag.without_flag(metric) if event.name == metric.event}:
            yield _check_source(flag, metric, units)


def _check_source(flag: FlagSample, metric: Metric, units: set[str]) -> Result:
    exposed = flag.ids_of(metric)
    seen = f"{len(units):,} units have {metric.event} without a flag"
    if known := units & exposed:
        return Fine(f"{seen}, {len(known):,} of them were exposed")

    unmatched = f"{seen}, and none of them is the {metric.unit or 'unitId'} of an exposure."
    if any(units & other.ids_of(metric) for other in flag.topics.flags):
        return NotChecked(f"whether {metric.event} joins, as all of its units were exposed to other flags")
    if renamed := written_otherwise(units, exposed):
        unit, other_form = min(renamed.items())
        return Finding("unknown_units", unmatched, [Detail(f"such as {unit}; exposures have {other_form}")])
    exposures = flag.topics.exposures
    if len(units) >= LEAST_RECORDS and exposures.complete and exposures.begins < 0:
        return Finding("unknown_units", unmatched, [Detail(f"such as {shortened(min(units), _LONGEST)}")])
    return NotChecked(f"whether units of {metric.event} were exposed, perhaps before this sample")


def written_otherwise(units: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Return units whose ID is another form of a known one, with that: `1` for `conv_1`, or without its hyphens."""
    whole = {_endings(unit)[0]: unit for unit in known}
    part = {ending: unit for unit in known for ending in _endings(unit)}
    found = {}
    for unit in units:
        endings = _endings(unit)
        other = part.get(endings[0]) or next((whole[ending] for ending in endings if ending in whole), None)
        if other is not None:
            found[unit] = other
    return found


def _endings(unit: str) -> list[str]:
    """Return the ID in lower case with one kind of punctuation, and the same without its first parts."""
    parts = re.findall(r"[^\W_]+", unit.lower()) or [unit]
    joint = "" if len(unit) >= _LONG else "-"
    return [joint.join(parts[start:]) for start in range(len(parts))]
