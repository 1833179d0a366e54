"""Synthetic traffic of a release, and the expected fate of every record in it.

The traffic consists of stories. A story sends the events of one unit and names their fates. So the expected result is
known by construction, not computed with the rules that it tests. The same arguments give the same bytes.

Events come in two parts. The first is read and closed before the second is published, so that events held back for the
second are certainly late. Within a part, messages arrive up to half a minute out of order.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from contracts.durations import DAY, HOUR, MINUTE, SECOND, Instant
from contracts.fates import UNJOINED_REASONS
from contracts.flags import Contract
from contracts.times import format_time
from contracts.wire.partitioners import crc32_partition, murmur2_partition
from operations.demo.ramp import CANARY, INTERNAL, share_at
from operations.demo.traffic import WORSE, EventFactory, encode
from operations.publishing import ANY_PARTITION, SyntheticMessage

ARTICLE_UNIT: Final = "conv_98271"

_SECOND_PART: Final = 6 * HOUR  # the traffic is published in two parts; the second part covers these last hours
_MAX_DURATION: Final = 5 * HOUR  # the maximum time from a conversation's start to its outcome
_FOLLOW_UP_SHARE: Final = 0.35  # of questions that are followed by another question
_OUTCOME_SHARE: Final = 0.9  # of conversations that have an outcome
_GUARDRAIL_SHARE: Final = 0.04  # of conversations that have a guardrail event
_JITTER: Final = 30 * SECOND


@dataclass(frozen=True, slots=True)
class PlantedCounts:
    """The expected facts, and the expected fates of the records."""

    facts: Counter[tuple[str, str]]
    """The number of facts by variation and mark. The pseudo-mark `facts` counts all facts."""
    records: Counter[tuple[str, str]]
    """The number of records by fate (joined, by_unit, unjoined or refused) and kind or reason.

    A rerouted message counts twice: the original is refused, and its copy is joined.
    """


@dataclass(frozen=True, slots=True)
class PlantedTraffic:
    """Messages in the order of publishing, and the expected result."""

    first: tuple[SyntheticMessage, ...]
    second: tuple[SyntheticMessage, ...]
    planted: PlantedCounts


def generate_traffic(
    rng: random.Random, now_us: Instant, contract: Contract, *, events: int = 20_000, partitions: int = 6
) -> PlantedTraffic:
    """Return about `events` messages of the four days before `now_us`, for topics of `partitions` partitions.

    `contract` is the example flag: variations `control` and `candidate`, one outcome event, windows of 24 h.
    """
    script = _Script(rng, now_us, contract, partitions)
    _manual_example(script)
    for share, story in STORIES:
        for _ in range(max(1, round(share * events))):
            story(script)
    while len(script.sent) < events:
        script.finish(script.start_conversation(latest=script.end, any_unit=True))
    _tickets(script)
    return script.traffic()


@dataclass(frozen=True, slots=True)
class _Conversation:
    """A conversation whose last exposure was at `at`."""

    unit: str
    variation: str
    at: Instant


@dataclass(frozen=True, slots=True)
class _SentMessage:
    """A message, when it arrives, and its fate: joined, by_unit, rerouted or a reason."""

    arrival: Instant
    in_second_part: bool
    fate: str
    message: SyntheticMessage


class _Script:
    """Collects the messages and the expected facts. Times are whole milliseconds, in µs."""

    def __init__(self, rng: random.Random, now_us: Instant, contract: Contract, partitions: int) -> None:
        self.rng = rng
        self.factory = EventFactory(rng, contract, WORSE)
        self.now = now_us
        self.begin = CANARY.start(now_us)  # before the canary, only employees are exposed
        self.second_part = now_us - _SECOND_PART
        self.end = now_us - 2 * MINUTE
        self.partitions = partitions
        self.sent: list[_SentMessage] = []
        self.conversations: dict[str, _Conversation] = {}  # the first conversation of each unit
        self._facts: Counter[tuple[str, str]] = Counter()
        self._units = {ARTICLE_UNIT}

    def new_unit(self, *, any_unit: bool = False) -> str:
        """Return an unused unit ID.

        Unless `any_unit` is set, choose a unit for which the candidate's model never times out.
        """
        while True:
            unit = f"conv_{self.rng.randrange(100_000, 1_000_000)}"
            if unit not in self._units and (any_unit or not self.factory.fallback(unit, "candidate")):
                self._units.add(unit)
                return unit

    def draw_variation(self, at: Instant) -> str:
        """Return the variation of a unit that first comes at this time."""
        return "candidate" if self.rng.random() < share_at(at, self.now) else "control"

    def time_between(self, start: Instant, end: Instant) -> Instant:
        """Return a random time in this range, in whole milliseconds."""
        return self.rng.randrange(start, end) // 1_000 * 1_000

    def time_after(self, at: Instant, minutes: float) -> Instant:
        """Return a random time after `at`. The delay has a median of `minutes`, and is at most three hours."""
        delay_minutes = min(self.rng.lognormvariate(math.log(minutes), 0.7), 180.0)
        return at + max(1_000, int(delay_minutes * MINUTE) // 1_000 * 1_000)

    def expect_fact(self, variation: str, *marks: str) -> None:
        """Count one more expected fact of a variation, with these marks."""
        self._facts.update((variation, mark) for mark in ("facts", *marks))

    def start_conversation(
        self, *marks: str, latest: Instant | None = None, any_unit: bool = False, **changes: object
    ) -> _Conversation:
        """Send the exposures of a new unit at a random time up to `latest`, and expect a fact with these marks.

        `changes` overrides fields of the first exposure.
        """
        if latest is None:
            latest = self.end - _MAX_DURATION
        start = self.time_between(self.begin, latest)
        conversation = _Conversation(self.new_unit(any_unit=any_unit), self.draw_variation(start), start)
        return self.expose(conversation, *marks, **changes)

    def expose(self, conversation: _Conversation, *marks: str, **changes: object) -> _Conversation:
        """Send one or more exposures of a conversation, and expect a fact with these marks.

        `changes` overrides fields of the first exposure. Returns the conversation with the time of its last exposure.
        """
        fallback = self.factory.fallback(conversation.unit, conversation.variation)
        next_at = conversation.at
        while True:
            body = self.factory.exposure(conversation.unit, conversation.variation, next_at)
            self.send("exposure", conversation.unit, body | fallback | changes, next_at)
            at = min(next_at, self.end)
            changes = {}  # they apply only to the first exposure
            if self.rng.random() > _FOLLOW_UP_SHARE:
                break
            next_at = at + self.time_between(30 * SECOND, 10 * MINUTE)
        self.expect_fact(conversation.variation, *marks, *(["fallback_contaminated"] if fallback else []))
        self.conversations.setdefault(conversation.unit, conversation)
        return _Conversation(conversation.unit, conversation.variation, at)

    def finish(self, conversation: _Conversation) -> None:
        """Send what follows the exposures: usually an outcome, rarely a guardrail event."""
        if self.rng.random() < _OUTCOME_SHARE:
            self.send_outcome(conversation)
        if self.rng.random() < _GUARDRAIL_SHARE:
            at = self.time_after(conversation.at, 1)
            body = self.factory.guardrail(conversation.unit, conversation.variation, at)
            self.send("guardrail", conversation.unit, body, at)

    def send_outcome(
        self,
        conversation: _Conversation,
        fate: str = "joined",
        at: Instant | None = None,
        *,
        held_back: bool = False,
        partition: int = ANY_PARTITION,
        **changes: object,
    ) -> None:
        """Send an outcome with its expected fate, some minutes after the last exposure unless `at` is given.

        `held_back` delays it until the second part of the traffic. `changes` overrides its fields.
        """
        at = self.time_after(conversation.at, 6) if at is None else at
        body = self.factory.outcome(conversation.unit, conversation.variation, at) | changes
        self.send("outcome", conversation.unit, body, at, fate, held_back=held_back, partition=partition)

    def send_lone_exposure(self, fate: str, **changes: object) -> None:
        """Send an exposure of a unit that has no other event."""
        unit = self.new_unit()
        at = self.time_between(self.begin, self.end)
        self.send("exposure", unit, self.factory.exposure(unit, self.draw_variation(at), at) | changes, at, fate)

    def send(  # noqa: PLR0913  # one argument per field of the message
        self,
        kind: str,
        unit: str,
        body: Mapping[str, Any] | bytes | None,
        at: Instant,
        fate: str = "joined",
        *,
        held_back: bool = False,
        partition: int = ANY_PARTITION,
    ) -> None:
        """Add a message with its expected fate and a slightly delayed arrival, unless its time is in the future."""
        if at > self.end:
            return
        value = body if body is None or isinstance(body, bytes) else encode(body)
        message = SyntheticMessage(kind, unit.encode(), value, at // 1_000, partition=partition)
        arrival = at + self.rng.randrange(_JITTER)
        self.sent.append(_SentMessage(arrival, held_back or arrival >= self.second_part, fate, message))

    def traffic(self) -> PlantedTraffic:
        """Return all messages, and the expected result."""
        ordered = sorted(self.sent, key=lambda sent: sent.arrival)
        records: Counter[tuple[str, str]] = Counter()
        for sent in ordered:
            # A rerouted record counts twice: its copy is joined, and the original is refused.
            if sent.fate in {"joined", "rerouted"}:
                records["joined", sent.message.kind] += 1
            elif sent.fate == "by_unit":
                records["by_unit", "outcome"] += 1
            if sent.fate not in {"joined", "by_unit"}:
                records["unjoined" if sent.fate in UNJOINED_REASONS else "refused", sent.fate] += 1
        first = tuple(sent.message for sent in ordered if not sent.in_second_part)
        second = tuple(sent.message for sent in ordered if sent.in_second_part)
        return PlantedTraffic(first, second, PlantedCounts(self._facts, records))


def _manual_example(script: _Script) -> None:
    """Send the manual's example conversation. Its outcome has no timestamp, so the Kafka record's time is used."""
    at = (script.end - 40 * HOUR) // SECOND * SECOND
    script.send("exposure", ARTICLE_UNIT, script.factory.exposure(ARTICLE_UNIT, "candidate", at), at)
    values = {"resolvedWithoutEscalation": True, "humanCorrection": False, "latencyMs": 1840, "estimatedCost": 0.014}
    outcome = script.factory.outcome(ARTICLE_UNIT, "candidate", at) | values
    del outcome["timestamp"]
    script.send("outcome", ARTICLE_UNIT, outcome, at + 4 * MINUTE)
    script.expect_fact("candidate")


def _tickets(script: _Script) -> None:
    """Send the ticket system's events for the conversations that were opened again. They name no flag."""
    for conversation in script.conversations.values():
        at = script.time_after(conversation.at, 90)
        if (reopened := script.factory.ticket_event(conversation.unit, conversation.variation, at)) is not None:
            script.send("outcome", conversation.unit, reopened, at, "by_unit")


def _employee(script: _Script) -> None:
    """Send an employee's conversation from before the canary."""
    at = script.time_between(INTERNAL.start(script.now), script.begin - _MAX_DURATION)
    script.finish(script.expose(_Conversation(script.new_unit(), script.draw_variation(at), at)))


def _returning(script: _Script) -> None:
    """Send two conversations of one unit, more than a day apart, so that they get a fact window each."""
    conversation = script.start_conversation(latest=script.end - 2 * DAY)
    script.finish(conversation)
    again = conversation.at + script.time_between(DAY + MINUTE, 2 * DAY - 2 * _MAX_DURATION)
    script.finish(script.expose(_Conversation(conversation.unit, conversation.variation, again)))


def _truncated_json(script: _Script) -> None:
    """Send a conversation whose outcome is cut off in the middle."""
    conversation = script.start_conversation()
    at = script.time_after(conversation.at, 6)
    whole = encode(script.factory.outcome(conversation.unit, conversation.variation, at))
    script.send("outcome", conversation.unit, whole[: len(whole) // 2], at, "not_json")


def _tombstone(script: _Script) -> None:
    """Send a conversation whose outcome has a key but no value."""
    conversation = script.start_conversation()
    script.send("outcome", conversation.unit, None, script.time_after(conversation.at, 6), "tombstone")


def _future_timestamp(script: _Script) -> None:
    """Send a conversation whose outcome is dated a year ahead."""
    conversation = script.start_conversation()
    script.send_outcome(conversation, "future_timestamp", timestamp=format_time(conversation.at + 365 * DAY))


def _variation_mismatch(script: _Script) -> None:
    """Send a conversation whose outcome names the other variation."""
    conversation = script.start_conversation("variation_mismatch")
    script.send_outcome(conversation, variation=_other_variation(conversation.variation))


def _crossover(script: _Script) -> None:
    """Expose one unit to both variations, about an hour apart."""
    conversation = script.start_conversation("crossover", latest=script.end - 2 * _MAX_DURATION)
    later = _Conversation(
        conversation.unit, _other_variation(conversation.variation), script.time_after(conversation.at, 60)
    )
    script.finish(script.expose(later, "crossover"))


def _late(script: _Script) -> None:
    """Send an old conversation, and hold back its outcome until its fact window has closed."""
    script.send_outcome(
        script.start_conversation(latest=script.second_part - DAY - 2 * _MAX_DURATION), "late", held_back=True
    )


def _duplicate(script: _Script) -> None:
    """Send a conversation's outcome twice; half of the time without an event ID."""
    conversation = script.start_conversation()
    at = script.time_after(conversation.at, 6)
    body = script.factory.outcome(conversation.unit, conversation.variation, at)
    if script.rng.random() < 0.5:  # noqa: PLR2004
        del body["eventId"]
    script.send("outcome", conversation.unit, body, at)
    script.send("outcome", conversation.unit, body, at, "duplicate")


def _no_exposure(script: _Script) -> None:
    """Send an outcome of a unit that was never exposed."""
    at = script.time_between(script.begin, script.end - _MAX_DURATION)
    script.send_outcome(_Conversation(script.new_unit(), script.draw_variation(at), at), "no_exposure", at=at)


def _outside_window(script: _Script) -> None:
    """Send a conversation whose outcome happens after its fact window of one day."""
    conversation = script.start_conversation(latest=script.end - DAY - 2 * _MAX_DURATION)
    script.send_outcome(
        conversation, "outside_window", at=conversation.at + DAY + script.time_between(MINUTE, _MAX_DURATION)
    )


def _wrong_partition(script: _Script) -> None:
    """Send a conversation whose outcome is in the partition that CRC32 chooses, instead of murmur2."""
    while True:
        unit = script.new_unit()
        wrong_partition = crc32_partition(unit.encode(), script.partitions)
        if wrong_partition != murmur2_partition([unit], script.partitions)[0]:
            break
    # Use a recent conversation, so that its fact window is still open when the rerouted outcome is read.
    start = script.time_between(script.second_part - 20 * HOUR, script.second_part - _MAX_DURATION)
    script.send_outcome(
        script.expose(_Conversation(unit, script.draw_variation(start), start)), "rerouted", partition=wrong_partition
    )


def _other_variation(variation: str) -> str:
    return "control" if variation == "candidate" else "candidate"


_INVALID: Final = ({"unitId": ""}, {"timestamp": "2026-06-07T10:15:30"}, {"event": None})
_EXCLUDED: Final = ["paid_support_chat", "incident_accounts"]

STORIES: Final[Sequence[tuple[float, Callable[[_Script], None]]]] = (
    # An employee tries the candidate before the canary.
    (0.004, _employee),
    # A user comes back after a day, which opens a second window.
    (0.006, _returning),
    # A producer dies while it writes: half an outcome.
    (0.0012, _truncated_json),
    # A service sends an empty unit, a time without a zone, or no name of the event.
    (
        0.0015,
        lambda script: script.send_outcome(
            script.start_conversation(), "schema_violation", **script.rng.choice(_INVALID)
        ),
    ),
    # A service misspells its flag key.
    (0.001, lambda script: script.send_lone_exposure("unknown_flag", flagKey="support_answer_modelroute")),
    # A service has a variation that the flag file does not have yet.
    (0.0006, lambda script: script.send_lone_exposure("unknown_variation", variation="candidate_v2")),
    # A service publishes a key without a value.
    (0.0003, _tombstone),
    # The clock of a host is a year ahead.
    (0.0004, _future_timestamp),
    # The service that publishes outcomes evaluates the flag again, and gets a different variation.
    (0.002, _variation_mismatch),
    # One host runs a newer prompt version than the flag file names.
    (0.003, lambda script: script.finish(script.start_conversation("route_drift", promptVersion="support_v4"))),
    # A unit is exposed to both variations within a day.
    (0.0022, _crossover),
    # A service assigns variations by user, although the flag file says by conversation.
    (
        0.0006,
        lambda script: script.finish(script.start_conversation("assignment_unit_mismatch", assignmentUnit="user")),
    ),
    # A unit of an excluded segment takes part.
    (0.0012, lambda script: script.finish(script.start_conversation("excluded_unit", segments=_EXCLUDED))),
    # A batch job delivers an outcome long after its window was closed.
    (0.0018, _late),
    # A service publishes an outcome twice; half of the time without an event ID.
    (0.005, _duplicate),
    # A service publishes outcomes but no exposures.
    (0.002, _no_exposure),
    # A customer answers the next day, after the fact window.
    (0.0015, _outside_window),
    # A producer partitions by CRC32 instead of murmur2, so its record is in the wrong partition.
    (0.003, _wrong_partition),
)
"""Each story with its frequency, as a share of all events."""
