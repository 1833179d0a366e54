"""Checks for event IDs that different events share, and for request IDs that several requests seem to share."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.text.formatting import count_of
from contracts.text.one_line import shorten
from contracts.wire.markers import VERSION_MARKER
from operations.doctor.findings import (
    MIN_FAULTY_RECORDS,
    CheckResult,
    DoctorFinding,
    FindingDetail,
    NotChecked,
    SampleShare,
)
from operations.doctor.sample import FlagSample, SampledEvent, TopicsSample
from operations.doctor.units import MAX_SHOWN_ID_LENGTH, shared_id
from unit_metrics.kernel.duplicates import hash_positions
from unit_metrics.kernel.event_ids import EventCopies
from unit_metrics.kernel.request_ids import IdForm, read_id_forms

MIN_DOUBTED_SHARE: Final = 0.5
"""If IDs look unique, this share of the requests must be doubted. Fewer may be slow tools, or waits for approval."""


def check_event_ids(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report events that the join drops as duplicates because of their ID, although they are different events."""
    text_fields = sorted({name for contract in sample.book for name in contract.named_fields})
    details = []
    for topic in sample.topics:
        events = [event for event in topic.accepted if event.event_id is not None]
        different = _find_different(events, text_fields)
        if (share := SampleShare(len(different), len(events))).is_substantial:
            example = different[0]
            text = (
                f"{topic.name}: {share.of('event', 'have')} the ID of another event, {_name(example.event_id, example)}"
            )
            details.append(FindingDetail(text, example.position))
    if details:
        yield DoctorFinding("reused_event_id", "Different events of a unit have the same eventId.", details)


def check_equal_outcomes(sample: TopicsSample) -> Iterator[CheckResult]:
    """Say how many outcomes without an ID and a timestamp equal another. A resent batch looks like repeated orders."""
    outcomes = [event for event in sample.outcomes.accepted if event.event_id is None and event.checksum is not None]
    positions = np.array([event.position.rsplit("/", 2)[1:] for event in outcomes], np.int64).reshape(-1, 2)
    checksums = np.array([event.checksum for event in outcomes], np.int32) ^ hash_positions(*positions.T)

    distinct = {(event.unit, checksum) for event, checksum in zip(outcomes, checksums.tolist(), strict=True)}
    if count := len(outcomes) - len(distinct):
        yield NotChecked(
            f"whether a producer has sent events again: {count_of(count, 'outcome')} without an eventId and a "
            "timestamp, with the content of another, counted"
        )


def check_request_ids(flag: FlagSample) -> Iterator[CheckResult]:
    """Report IDs that seem to name several requests of a unit.

    A pause in a request may be a slow tool. So it is a finding only if the IDs were not made for one request: other
    units have them too, as they have a turn's number, or they are the unit's own ID. It is also a finding if most
    requests are doubted, and their IDs are not random like a UUID.
    """
    if shared_id(flag.exposures) is not None:  # the requests of many people are mixed
        return
    uses = {(_request_id(event), event.unit) for event in flag.exposures}
    unit_counts = Counter(request_id for request_id, _ in uses)
    doubted = flag.doubted_requests
    request_ids = pa.array([_request_id(event) for event in doubted], pa.string())
    is_unit_id = np.array([_request_id(event) == event.unit for event in doubted], bool)
    forms = read_id_forms(request_ids, is_unit_id, flag.contract.unit)
    is_reused = np.array([unit_counts[_request_id(event)] > 1 for event in doubted], bool)
    repeated = [*compress(doubted, is_reused | IdForm.UNIT_ID.is_in(forms))]

    request_count = len(flag.requests)
    is_repeated = SampleShare(len(repeated), request_count).is_substantial
    suspects = repeated if is_repeated else doubted
    share = SampleShare(len(suspects), request_count)
    if not share.is_substantial:
        return

    example = suspects[0]
    field = "userRequestId" if example.request_id else "traceId"
    named = _name(_request_id(example), example)
    if is_repeated or _are_most(flag, compress(doubted, ~IdForm.RANDOM.is_in(forms))):
        detail = FindingDetail(f"{share.of('request', 'go')} on after a pause, {named}", example.position)
        yield DoctorFinding("reused_request_id", f"several requests of a unit seem to have the same {field}.", [detail])
    else:
        yield NotChecked(f"whether {share.of('request', 'wait')} for a tool or a person, or repeat a {field}, {named}")


def _are_most(flag: FlagSample, doubted_requests: Iterable[SampledEvent]) -> bool:
    """Count only requests whose outcomes are in the sample. Without its latency, a slow step looks like a pause."""
    outcomes = flag.topics.outcomes
    doubted = sum(outcomes.has_all_since(event.record_time) for event in doubted_requests)
    requests = sum(outcomes.has_all_since(request.last_attempt.record_time) for request in flag.requests)
    return doubted >= max(MIN_FAULTY_RECORDS, MIN_DOUBTED_SHARE * requests)


def _find_different(events: Sequence[SampledEvent], text_fields: Sequence[str]) -> list[SampledEvent]:
    """Return the duplicates that are events of their own. Versions of an outcome differ on purpose."""
    repeated_keys = {event.copy for event in events if event.is_duplicate}
    copies = _newest_versions([event for event in events if event.copy in repeated_keys])
    columns = EventCopies(
        key=np.array([event.copy for event in copies], np.int64),
        time=np.array([event.time for event in copies], np.int64),
        checksum=np.array([event.checksum or 0 for event in copies], np.int64),
        content=np.array([hash(_content(event, text_fields)) for event in copies], np.int64),
        is_duplicate=np.array([event.is_duplicate for event in copies], bool),
    )
    return [copies[row] for row in np.flatnonzero(columns.find_different())]


def _newest_versions(copies: Sequence[SampledEvent]) -> list[SampledEvent]:
    """Return the copies that no version replaces. Fates ignore versions, so this marks their duplicates anew."""
    versioned = (event for event in copies if VERSION_MARKER in event.values)
    newest = {event.copy: event for event in sorted(versioned, key=lambda event: event.values[VERSION_MARKER])}

    remaining = []
    for event in copies:
        counted = newest.get(event.copy)
        if counted is None:
            remaining.append(event)
        elif event.flag and event.values.get(VERSION_MARKER) == counted.values[VERSION_MARKER]:
            remaining.append(event._replace(is_duplicate=event is not counted))  # without a flag, the last copy counts
    return remaining


def _content(event: SampledEvent, text_fields: Sequence[str]) -> tuple[object, ...]:
    ending = bool(event.failed), bool(event.cancelled), bool(event.fallback)
    fields = frozenset(event.values.items()), *map(event.attributes.get, text_fields)
    is_exposure = event.fallback is not None  # copies of other events may differ in the request that they name
    return event.name, event.variation, event.model, is_exposure and _request_id(event), ending, fields


def _request_id(exposure: SampledEvent) -> str | None:
    return exposure.request_id or exposure.trace


def _name(example_id: str | None, event: SampledEvent) -> str:
    shown_id, unit_id = (shorten(text or "", MAX_SHOWN_ID_LENGTH) for text in (example_id, event.unit))
    return f"such as {shown_id!r} of {unit_id!r}"
