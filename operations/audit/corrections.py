"""Corrections in plain Python, by the rules of docs/publishing.md. Only a fact's own outcomes correct each other."""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from contracts.wire.markers import MIN_TIME_VERSION, OWN_TIME_MARKERS, VERSION_MARKER
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from operations.audit.events import AuditedEvent


def counted_outcomes(outcomes: Sequence[AuditedEvent]) -> list[AuditedEvent]:
    """Return the outcomes that a fact's metrics read, given all outcomes of its window in order, with duplicates.

    The highest version of each outcome counts. Among equal versions, the earliest does, then the lowest checksum.
    """
    corrections = dict(_match_corrections(outcomes)) if any(_version(event) >= 0 for event in outcomes) else {}
    copies: dict[object, list[AuditedEvent]] = {}
    for event in outcomes:
        if event not in corrections:
            copies.setdefault(event.identity, []).append(event)
        elif original := corrections[event]:
            copies.setdefault(original.identity, []).append(replace(event, event_time=original.event_time))

    def precedence(event: AuditedEvent) -> tuple[float, int, int]:
        return -_version(event), event.event_time, event.checksum or 0

    counted = (min(events, key=precedence) for events in copies.values())
    return sorted(counted, key=lambda event: event.event_time)


def _match_corrections(outcomes: Sequence[AuditedEvent]) -> Iterator[tuple[AuditedEvent, AuditedEvent | None]]:
    """Yield each correction with the earliest copy of its original; None if the original is uncertain."""
    subjects: dict[tuple[str, str | None], list[AuditedEvent]] = {}
    for event in outcomes:
        if event.values.keys().isdisjoint(OWN_TIME_MARKERS):
            sent_id = event.event_id and re.sub(CONTENT_SUFFIX, "", event.event_id)
            subjects.setdefault((event.event, sent_id), []).append(event)

    for (_, sent_id), events in subjects.items():
        corrections = _find_corrections(events, has_id=sent_id is not None)
        originals = [event for event in events if event not in corrections]
        for correction in corrections:
            candidates = [event for event in originals if event.event_time == correction.event_time]
            if not candidates and sent_id is not None:
                until = max(correction.event_time, originals[0].event_time)
                candidates = [event for event in originals if event.event_time <= until]

            identities = {event.identity for event in candidates}
            copies = (event for event in originals if event.identity in identities)
            yield correction, next(copies) if len(identities) == 1 else None


def _find_corrections(events: Sequence[AuditedEvent], *, has_id: bool) -> set[AuditedEvent]:
    """Return the corrections among outcomes with one name and ID. Without an ID, a version may be a running number."""
    lowest = min(map(_version, events))
    lowest_at: dict[int, float] = {}
    for event in events:
        lowest_at[event.event_time] = min(_version(event), lowest_at.get(event.event_time, math.inf))

    def is_correction(event: AuditedEvent) -> bool:
        if has_id or lowest <= 1:
            return _version(event) > lowest
        return lowest_at[event.event_time] < min(_version(event), MIN_TIME_VERSION)

    return set(filter(is_correction, events))


def _version(outcome: AuditedEvent) -> float:
    """Return an outcome's version; -1 without one."""
    return max(outcome.values[VERSION_MARKER], 0) if VERSION_MARKER in outcome.values else -1
