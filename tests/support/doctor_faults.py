"""Faults that a service can have, each with the finding that the doctor must report."""

import json
import random

from contracts.times import format_time
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.partitioners import crc32_partition, fnv1a_partition
from tests.support.doctor_traffic import (
    BEGIN,
    HOUR,
    MINUTE,
    Fault,
    Sent,
    late,
)


def to(kind: str, fault: Fault, variation: str = "", share: float = 1.0) -> Fault:
    """Return the fault for some of the events: of a kind, of a variation ("" is all), and of a share of the units."""

    def planted(sent: Sent) -> Sent | None:
        chosen = kind in {"", sent.kind} and variation in {"", sent.body["variation"]}
        return fault(sent) if chosen and random.Random(sent.unit).random() < share else sent  # noqa: S311

    return planted


def lost(_: Sent) -> None:
    """Lose the event."""


def no_false(sent: Sent) -> Sent:
    """Leave out a field that is false, as protobuf does."""
    return sent if sent.body["resolvedWithoutEscalation"] else sent.with_body(resolvedWithoutEscalation=...)


def without_flag(sent: Sent) -> Sent:
    """Keep only the unit ID, as a system that does not know the flag would."""
    return sent.with_body(flagKey=..., variation=...)


def renamed(field: str, name: str) -> Fault:
    """Return a fault: outcomes have a field under another name."""
    return to("outcome", lambda sent: sent.with_body(**{field: ..., name: sent.body[field]}))


def anywhere(key: bytes | None, partitions: int) -> int:
    """Place a record without regard to its key."""
    return random.Random(key).randrange(partitions)  # noqa: S311


FAULTS: dict[str, tuple[str, Fault]] = {
    "CRC32 places the keys": ("wrong_partitioner", lambda sent: sent.but(place=crc32_partition)),
    "FNV-1a places the keys of outcomes": ("wrong_partitioner", to("outcome", lambda s: s.but(place=fnv1a_partition))),
    "keys are placed at random": ("wrong_partitioner", lambda sent: sent.but(place=anywhere)),
    "keys are JSON": ("key_is_not_unit_id", lambda sent: sent.but(key=json.dumps(sent.unit).encode())),
    "outcomes have no key": ("key_is_not_unit_id", to("outcome", lambda s: s.but(key=None, place=anywhere))),
    "a required field is null": ("refused_records", to("outcome", lambda s: s.with_body(event=None), share=0.05)),
    "a flag key has a typo": ("refused_records", to("guardrail", lambda s: s.with_body(flagKey="support_answer"))),
    "outcomes name the route": (
        "route_as_variation",
        to("outcome", lambda s: s.with_body(variation="support_model_b"), "candidate"),
    ),
    "exposures name a route of their own": (
        "route_as_variation",
        to("exposure", lambda s: s.with_body(variation="gpt-9", modelRoute="gpt-9"), "candidate"),
    ),
    "exposures have old dates": (
        "outcomes_after_windows",
        to("exposure", lambda s: late(-random.Random(s.unit).randrange(100, 200) * HOUR)(s)),  # noqa: S311
    ),
    "outcomes have the local time of Berlin": ("local_time_as_utc", to("outcome", late(2 * HOUR))),
    "everything has the local time of New York": ("local_time_as_utc", late(-4 * HOUR)),
    "outcomes have the local time of New York": ("local_time_as_utc", to("outcome", late(-4 * HOUR))),
    "exposures have the local time of Mumbai": ("local_time_as_utc", to("exposure", late(5 * HOUR + 30 * MINUTE))),
    "a clock is seven minutes ahead": ("clock_skew", late(7 * MINUTE)),
    "a clock is 33 minutes ahead": ("clock_skew", late(33 * MINUTE)),
    "a clock is seven minutes behind": ("clock_skew", to("exposure", late(-7 * MINUTE))),
    "seconds are taken for milliseconds": (
        "wrong_time_unit",
        to("outcome", lambda s: s.with_body(timestamp=format_time(s.at // 1_000))),
    ),
    "records are sent in microseconds": (
        "wrong_time_unit",
        to("outcome", lambda s: s.with_body(timestamp=...).but(at=s.at * 1_000)),
    ),
    "exposures of one variation are lost": (
        "outcomes_without_exposures",
        to("exposure", lost, "candidate", share=0.3),
    ),
    "outcomes have another unit ID": (
        "outcomes_without_exposures",
        to("outcome", lambda s: s.with_body(unitId=f"user-{s.unit}").but(key=f"user-{s.unit}".encode())),
    ),
    "systems without the flag have other unit IDs": (
        "unknown_units",
        to("outcome", lambda s: without_flag(s).with_body(unitId=f"ticket{s.at}")),
    ),
    "one variation publishes no outcomes": ("exposures_without_outcomes", to("outcome", lost, "candidate")),
    "failed calls publish no outcomes": ("exposures_without_outcomes", to("outcome", lost, "candidate", share=0.25)),
    "the provider fails in all variations": (
        "unfit_rules",
        to("exposure", lambda s: s.with_body(fallbackUsed=True), share=0.15),
    ),
    "one variation falls back": (
        "failures_differ",
        to("exposure", lambda s: s.with_body(fallbackUsed=True), "candidate", share=0.15),
    ),
    "calls of one variation fail": (
        "failures_differ",
        to("exposure", lambda s: s.with_body(failed=True), "candidate", share=0.15),
    ),
    "outcomes evaluate the flag again": (
        "switched_variation",
        to("outcome", lambda s: s.with_body(variation="control"), "candidate", share=0.2),
    ),
    "outcomes are published before their calls": (
        "outcomes_before_exposures",
        to("outcome", lambda s: late(-HOUR)(s).but(at=s.at - HOUR)),
    ),
    "everybody is anonymous": ("shared_unit_id", lambda s: s.with_body(unitId="anonymous").but(key=b"anonymous")),
    "the event ID is the unit ID": ("reused_event_id", to("exposure", lambda s: s.with_body(eventId=s.unit))),
    "the service assigns users": ("excluded_units", to("exposure", lambda s: s.with_body(assignmentUnit="user"))),
    "no unit is in the eligible segment": ("excluded_units", to("exposure", lambda s: s.with_body(segments=["free"]))),
    "a prompt was changed": ("route_drift", to("exposure", lambda s: s.with_body(promptVersion="v4"), "candidate")),
    "an attribute has another name": (
        "missing_attributes",
        to("exposure", lambda s: s.with_body(attributes={"plan": "enterprise", "Locale": "de-DE"})),
    ),
    "a label is not listed": (
        "dropped_attributes",
        to("outcome", lambda s: s.with_body(attributes={"reason": "slow"})),
    ),
    "a guardrail has another name": ("unfit_rules", to("guardrail", lambda s: s.with_body(guardrail="unsafeAnswer"))),
    "a judge passes with high scores": (
        "high_passes",
        to("guardrail", lambda s: s.with_body(guardrail="judge", severity="info", value=0.9)),
    ),
    "a judge without a flag passes with high scores": (
        "high_passes",
        to(
            "guardrail",
            lambda s: s.with_body(guardrail="judge", severity="info", value=0.9, flagKey=..., variation=...),
        ),
    ),
    "a clock stands still": ("clock_skew", to("exposure", lambda s: s.with_body(timestamp=format_time(BEGIN)))),
    "segments have another name": ("ignored_fields", to("exposure", lambda s: s.with_body(segments=..., segment="a"))),
    "a version is a date": ("ignored_fields", to("outcome", lambda s: s.with_body(**{VERSION_MARKER: "2026-06-07"}))),
    "a version has neither an ID nor a time": (
        "ignored_fields",
        to("outcome", lambda s: s.with_body(eventId=..., timestamp=..., **{VERSION_MARKER: 1})),
    ),
    "a metric has another name": ("metrics_without_values", renamed("resolvedWithoutEscalation", "Resolved")),
    "all exposures are of one variation": ("uneven_split", to("", lost, "candidate")),
    "one variation loses units": ("uneven_split", to("", lost, "candidate", share=0.4)),
}
