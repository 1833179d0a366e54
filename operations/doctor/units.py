"""Checks IDs: one that many units share, one of several events, and events of units that were never exposed."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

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
        events = [event for event in topic.events if event.event_id is not None]
        first: dict[tuple[object, ...], SampledEvent] = {}
        originals = (first.setdefault((event.event_id, event.flag, event.unit), event) for event in events)
        reused = sum(
            (event.name, event.time) != (original.name, original.time)
            for event, original in zip(events, originals, strict=True)
        )
        if (part := Share(reused, len(events))).matters:
            details.append(Detail(f"{topic.name}: {part} events have the ID of an earlier one"))
    if details:
        yield Finding("reused_event_id", "Different events of a unit have the same eventId.", details)


def check_unit_events(sample: TopicsSample) -> Iterator[Result]:
    """Check the events of systems that do not know the flag: they name their unit alone.

    Some units must have an exposure, and a metric must read the events. Most units may never be exposed.
    """
    units = {event.unit for topic in sample.topics for event in topic.unit_events}
    if not units:
        return
    metrics = [metric for flag in sample.flags for metric in flag.metrics]
    # Exposures name units in attributes, too, for metrics that count by those.
    attributes = {metric.unit for contract in sample.book for metric in contract.all_metrics} - {None}
    exposed = {event.unit for event in sample.exposures.events} | {
        text
        for batch in (sample.exposures.columns if attributes else ())
        for named in batch["attributes"].to_pylist()
        for name, text in named or ()
        if name in attributes
    }
    names = {(kind, event) for kind, event, _ in read_by_unit(sample)}
    read = ", ".join(sorted({metric.event for metric in metrics if (metric.reads, metric.event) in names}))
    seen = f"{len(units):,} units have events that name no flag"
    if not read:
        yield Fine(f"{seen}; no metric reads them: {', '.join(sorted(event for _, event in names))}")
    elif known := units & exposed:
        yield Fine(f"{seen}, {len(known):,} of them were exposed; metrics read {read}")
    elif renamed := written_otherwise(units, exposed):
        unit, other = next(iter(renamed.items()))
        details = [Detail(f"such as {unit}; exposures have {other}")]
        yield Finding("unknown_units", f"{seen}, and none of them was exposed.", details)
    elif exposed and len(units) >= LEAST_RECORDS and sample.exposures.complete and sample.exposures.begins < 0:
        yield Finding("unknown_units", f"{seen}, and none of them was exposed.")
    else:
        yield NotChecked(f"whether units of {read} were exposed, perhaps before this sample")


def read_by_unit(sample: TopicsSample) -> set[tuple[str, str, str | None]]:
    """Return what metrics can read there: kind, name of the event or guardrail, and field; None for the event alone."""
    return {
        (topic.kind, event.name, field)
        for topic in sample.topics
        for event in topic.unit_events
        for field in (None, *event.values)
    }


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
