"""Synthetic traffic of a release, and the expected fate of every record in it.

The traffic consists of stories: each sends the events of one unit and names their fates. So the expected result is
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

from contracts.durations import DAY, HOUR, MINUTE
from contracts.fates import UNJOINED_REASONS
from contracts.flags import Contract
from contracts.placement import crc32_partition, murmur2_partition
from contracts.times import format_time
from operations.demo.ramp import CANARY, INTERNAL, share_at
from operations.demo.traffic import ANY_PARTITION, WORSE, Bodies, Message, encode

ARTICLE_UNIT: Final = "conv_98271"

_SECOND: Final = 1_000_000
_SECOND_PART: Final = 6 * HOUR  # the last hours arrive with the second part
_LONGEST: Final = 5 * HOUR  # a conversation and its outcome take less
_JITTER: Final = 30 * _SECOND


@dataclass(frozen=True, slots=True)
class Planted:
    """The expected facts, and the expected fates of the records."""

    facts: Counter[tuple[str, str]]
    """By variation and mark; every fact has the mark `facts`."""
    records: Counter[tuple[str, str]]
    """By fate (joined, by_unit, unjoined or refused) and kind or reason.

    A rerouted message is two records: a copy is joined.
    """


@dataclass(frozen=True, slots=True)
class Traffic:
    """Messages in the order of publishing, and the expected result."""

    first: tuple[Message, ...]
    second: tuple[Message, ...]
    planted: Planted


def generate(
    rng: random.Random, now_us: int, contract: Contract, *, events: int = 20_000, partitions: int = 6
) -> Traffic:
    """Return about `events` messages of the four days before `now_us`, for topics of `partitions` partitions.

    `contract` is the example flag: variations `control` and `candidate`, one outcome event, windows of 24 h.
    """
    script = _Script(rng, now_us, contract, partitions)
    _article(script)
    for share, story in STORIES:
        for _ in range(max(1, round(share * events))):
            story(script)
    while len(script.sent) < events:
        script.finish(script.talk(latest=script.end, any_unit=True))
    _tickets(script)
    return script.traffic()


@dataclass(frozen=True, slots=True)
class _Talk:
    """A conversation whose last exposure was at `at`."""

    unit: str
    variation: str
    at: int


@dataclass(frozen=True, slots=True)
class _Sent:
    """A message, when it arrives, and its fate: joined, by_unit, rerouted or a reason."""

    arrival: int
    in_second_part: bool
    fate: str
    message: Message


class _Script:
    """Collects the messages and the expected facts. Times are whole milliseconds, in µs."""

    def __init__(self, rng: random.Random, now_us: int, contract: Contract, partitions: int) -> None:
        self.rng = rng
        self.bodies = Bodies(rng, contract, WORSE)
        self.now = now_us
        self.begin = CANARY.start(now_us)  # only employees come earlier
        self.second_part = now_us - _SECOND_PART
        self.end = now_us - 2 * MINUTE
        self.partitions = partitions
        self.sent: list[_Sent] = []
        self.talks: dict[str, _Talk] = {}  # the first one of each unit
        self._facts: Counter[tuple[str, str]] = Counter()
        self._units = {ARTICLE_UNIT}

    def unit(self, *, any_unit: bool = False) -> str:
        """Return a new unit: one whose model does not time out, unless any will do."""
        while True:
            unit = f"conv_{self.rng.randrange(100_000, 1_000_000)}"
            if unit not in self._units and (any_unit or not self.bodies.fallback(unit, "candidate")):
                self._units.add(unit)
                return unit

    def variation(self, at: int) -> str:
        """Return the variation of a unit that first comes at this time."""
        return "candidate" if self.rng.random() < share_at(at, self.now) else "control"

    def between(self, start: int, end: int) -> int:
        return self.rng.randrange(start, end) // 1_000 * 1_000

    def after(self, at: int, minutes: float) -> int:
        """Return a time after `at`, `minutes` in the median, at most three hours."""
        spread = min(self.rng.lognormvariate(math.log(minutes), 0.7), 180.0)
        return at + max(1_000, int(spread * MINUTE) // 1_000 * 1_000)

    def fact(self, variation: str, *marks: str) -> None:
        """Expect a fact."""
        self._facts.update((variation, mark) for mark in ("facts", *marks))

    def talk(self, *marks: str, latest: int | None = None, any_unit: bool = False, **changes: object) -> _Talk:
        """Send the exposures of a new unit, the first with `changes`, and expect a fact with these marks."""
        start = self.between(self.begin, self.end - _LONGEST if latest is None else latest)
        return self.expose(_Talk(self.unit(any_unit=any_unit), self.variation(start), start), *marks, **changes)

    def expose(self, talk: _Talk, *marks: str, **changes: object) -> _Talk:
        """Send exposures from this time on, like `talk`."""
        fallback = self.bodies.fallback(talk.unit, talk.variation)
        at, following = talk.at, talk.at
        while True:
            body = self.bodies.exposure(talk.unit, talk.variation, following)
            self.send("exposure", talk.unit, body | fallback | changes, following)
            at, changes = min(following, self.end), {}
            if self.rng.random() > 0.35:  # noqa: PLR2004  # the probability of another question
                break
            following = at + self.between(30 * _SECOND, 10 * MINUTE)
        self.fact(talk.variation, *marks, *(["fallback_contaminated"] if fallback else []))
        self.talks.setdefault(talk.unit, talk)
        return _Talk(talk.unit, talk.variation, at)

    def finish(self, talk: _Talk) -> None:
        """Send what follows the exposures: usually an outcome, rarely a guardrail event."""
        if self.rng.random() < 0.9:  # noqa: PLR2004
            self.outcome(talk)
        if self.rng.random() < 0.04:  # noqa: PLR2004
            at = self.after(talk.at, 1)
            self.send("guardrail", talk.unit, self.bodies.guardrail(talk.unit, talk.variation, at), at)

    def outcome(
        self,
        talk: _Talk,
        fate: str = "joined",
        at: int | None = None,
        *,
        held_back: bool = False,
        partition: int = ANY_PARTITION,
        **changes: object,
    ) -> None:
        """Send an outcome, some minutes later unless `at` is given."""
        at = self.after(talk.at, 6) if at is None else at
        body = self.bodies.outcome(talk.unit, talk.variation, at) | changes
        self.send("outcome", talk.unit, body, at, fate, held_back=held_back, partition=partition)

    def lone_exposure(self, fate: str, **changes: object) -> None:
        """Send an exposure of a unit that has no other event."""
        unit, at = self.unit(), self.between(self.begin, self.end)
        self.send("exposure", unit, self.bodies.exposure(unit, self.variation(at), at) | changes, at, fate)

    def send(  # noqa: PLR0913  # one argument a column of the message
        self,
        kind: str,
        unit: str,
        body: Mapping[str, Any] | bytes | None,
        at: int,
        fate: str = "joined",
        *,
        held_back: bool = False,
        partition: int = ANY_PARTITION,
    ) -> None:
        """Send a message, unless its time is in the future."""
        if at > self.end:
            return
        value = body if body is None or isinstance(body, bytes) else encode(body)
        message = Message(kind, unit.encode(), value, at // 1_000, partition=partition)
        arrival = at + self.rng.randrange(_JITTER)
        self.sent.append(_Sent(arrival, held_back or arrival >= self.second_part, fate, message))

    def traffic(self) -> Traffic:
        """Return all messages, and the expected result."""
        ordered = sorted(self.sent, key=lambda sent: sent.arrival)
        records: Counter[tuple[str, str]] = Counter()
        for sent in ordered:
            if sent.fate in {"joined", "rerouted"}:
                records["joined", sent.message.kind] += 1
            elif sent.fate == "by_unit":
                records["by_unit", "outcome"] += 1
            if sent.fate not in {"joined", "by_unit"}:
                records["unjoined" if sent.fate in UNJOINED_REASONS else "refused", sent.fate] += 1
        first = tuple(sent.message for sent in ordered if not sent.in_second_part)
        second = tuple(sent.message for sent in ordered if sent.in_second_part)
        return Traffic(first, second, Planted(self._facts, records))


def _article(script: _Script) -> None:
    # The conversation of the documentation. Its outcome has no time of its own, so the record's time counts.
    at = (script.end - 40 * HOUR) // _SECOND * _SECOND
    script.send("exposure", ARTICLE_UNIT, script.bodies.exposure(ARTICLE_UNIT, "candidate", at), at)
    values = {"resolvedWithoutEscalation": True, "humanCorrection": False, "latencyMs": 1840, "estimatedCost": 0.014}
    outcome = script.bodies.outcome(ARTICLE_UNIT, "candidate", at) | values
    del outcome["timestamp"]
    script.send("outcome", ARTICLE_UNIT, outcome, at + 4 * MINUTE)
    script.fact("candidate")


def _tickets(script: _Script) -> None:
    # The ticket system reports which conversations were opened again. It does not know the flag.
    for talk in script.talks.values():
        at = script.after(talk.at, 90)
        if (reopened := script.bodies.reopened(talk.unit, talk.variation, at)) is not None:
            script.send("outcome", talk.unit, reopened, at, "by_unit")


def _employee(script: _Script) -> None:
    at = script.between(INTERNAL.start(script.now), script.begin - _LONGEST)
    script.finish(script.expose(_Talk(script.unit(), script.variation(at), at)))


def _returning(script: _Script) -> None:
    talk = script.talk(latest=script.end - 2 * DAY)
    script.finish(talk)
    again = talk.at + script.between(DAY + MINUTE, 2 * DAY - 2 * _LONGEST)
    script.finish(script.expose(_Talk(talk.unit, talk.variation, again)))


def _malformed(script: _Script) -> None:
    talk = script.talk()
    at = script.after(talk.at, 6)
    whole = encode(script.bodies.outcome(talk.unit, talk.variation, at))
    script.send("outcome", talk.unit, whole[: len(whole) // 2], at, "not_json")


def _tombstone(script: _Script) -> None:
    talk = script.talk()
    script.send("outcome", talk.unit, None, script.after(talk.at, 6), "tombstone")


def _future_timestamp(script: _Script) -> None:
    talk = script.talk()
    script.outcome(talk, "future_timestamp", timestamp=format_time(talk.at + 365 * DAY))


def _variation_mismatch(script: _Script) -> None:
    talk = script.talk("variation_mismatch")
    script.outcome(talk, variation=_other(talk.variation))


def _crossover(script: _Script) -> None:
    talk = script.talk("crossover", latest=script.end - 2 * _LONGEST)
    later = _Talk(talk.unit, _other(talk.variation), script.after(talk.at, 60))
    script.finish(script.expose(later, "crossover"))


def _late(script: _Script) -> None:
    script.outcome(script.talk(latest=script.second_part - DAY - 2 * _LONGEST), "late", held_back=True)


def _duplicate(script: _Script) -> None:
    talk = script.talk()
    at = script.after(talk.at, 6)
    body = script.bodies.outcome(talk.unit, talk.variation, at)
    if script.rng.random() < 0.5:  # noqa: PLR2004
        del body["eventId"]
    script.send("outcome", talk.unit, body, at)
    script.send("outcome", talk.unit, body, at, "duplicate")


def _no_exposure(script: _Script) -> None:
    at = script.between(script.begin, script.end - _LONGEST)
    script.outcome(_Talk(script.unit(), script.variation(at), at), "no_exposure", at=at)


def _outside_window(script: _Script) -> None:
    talk = script.talk(latest=script.end - DAY - 2 * _LONGEST)
    script.outcome(talk, "outside_window", at=talk.at + DAY + script.between(MINUTE, _LONGEST))


def _misplaced(script: _Script) -> None:
    while True:
        unit = script.unit()
        wrong = crc32_partition(unit.encode(), script.partitions)
        if wrong != murmur2_partition([unit], script.partitions)[0]:
            break
    # Recent enough for the first close not to decide it.
    start = script.between(script.second_part - 20 * HOUR, script.second_part - _LONGEST)
    script.outcome(script.expose(_Talk(unit, script.variation(start), start)), "rerouted", partition=wrong)


def _other(variation: str) -> str:
    return "control" if variation == "candidate" else "candidate"


_INVALID: Final = ({"unitId": ""}, {"timestamp": "2026-06-07T10:15:30"}, {"event": None})
_EXCLUDED: Final = ["paid_support_chat", "incident_accounts"]

STORIES: Final[Sequence[tuple[float, Callable[[_Script], None]]]] = (
    # An employee tries the candidate before the canary.
    (0.004, _employee),
    # A user comes back after a day, which opens a second window.
    (0.006, _returning),
    # A producer dies while it writes: half an outcome.
    (0.0012, _malformed),
    # A service sends an empty unit, a time without a zone, or no name of the event.
    (0.0015, lambda script: script.outcome(script.talk(), "schema_violation", **script.rng.choice(_INVALID))),
    # A service misspells its flag key.
    (0.001, lambda script: script.lone_exposure("unknown_flag", flagKey="support_answer_modelroute")),
    # A service has a variation that the flag file does not have yet.
    (0.0006, lambda script: script.lone_exposure("unknown_variation", variation="candidate_v2")),
    # A service publishes a key without a value.
    (0.0003, _tombstone),
    # The clock of a host is a year ahead.
    (0.0004, _future_timestamp),
    # The service that publishes outcomes evaluates the flag again, and differently.
    (0.002, _variation_mismatch),
    # One host already has the next prompt.
    (0.003, lambda script: script.finish(script.talk("route_drift", promptVersion="support_v4"))),
    # A unit meets both variations within a day.
    (0.0022, _crossover),
    # A service assigns by user what the contract assigns by conversation.
    (0.0006, lambda script: script.finish(script.talk("assignment_unit_mismatch", assignmentUnit="user"))),
    # A unit of an excluded segment takes part.
    (0.0012, lambda script: script.finish(script.talk("excluded_unit", segments=_EXCLUDED))),
    # A batch job delivers an outcome long after its window was closed.
    (0.0018, _late),
    # A service publishes an outcome twice; half of the time without an event ID.
    (0.005, _duplicate),
    # A service publishes outcomes but no exposures.
    (0.002, _no_exposure),
    # A customer answers the next day, after the metric window.
    (0.0015, _outside_window),
    # A client places keys by CRC32.
    (0.003, _misplaced),
)
"""What happens, and how often, as a share of the events."""
