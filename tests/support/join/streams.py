"""Generates streams: the events of one partition, with its checkpoints, closes and crashes.

The generator gets every random choice from a `Choices`, so it works with hypothesis (which shrinks) and with a seeded
`random.Random` (which is fast). Times are full hours or the edges of windows around other events, so that equal times
and exact window ends are common.
"""

import json
import random
import zlib
from collections.abc import Callable, Iterable, Sequence
from ctypes import c_int32
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from hypothesis import strategies as st

from contracts.dead_letters import REPLAYED_HEADER
from contracts.flags import ALLOWED_EARLINESS, ROUTE_COLUMNS, Contract
from contracts.wire.markers import UNREADABLE_PREFIX, VERSION_MARKER
from contracts.wire.route_settings import HELPER_MODELS, STEP_MODELS
from tests.support.join.events import EPOCH, HOUR, SECOND, Event
from tests.support.join.flags import GROWING, STEADY

ALLOWED_LATENESS: Final = HOUR
_WINDOWS: Final = sorted({contract.window_us for contract in (*STEADY, *GROWING)})
_SPANS: Final = [window + wait for window in _WINDOWS for wait in (0, ALLOWED_LATENESS - 1, ALLOWED_LATENESS)]


@dataclass(frozen=True, slots=True)
class Arrive:
    """An event is read."""

    event: Event


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The buffered events become durable."""


@dataclass(frozen=True, slots=True)
class Close:
    """All up to the watermark is decided and committed, or everything."""

    watermark: int
    everything: bool = False
    earliness: int = ALLOWED_EARLINESS
    """0 as in a lake of an older version."""

    @property
    def how(self) -> dict[str, Any]:
        """What `Chain.close` and `Oracle.close` take besides the watermark."""
        return {"everything": self.everything, "earliness": self.earliness}


@dataclass(frozen=True, slots=True)
class Crash:
    """A close at this watermark dies before its commit; the buffered events are lost and read again."""

    watermark: int


@dataclass(frozen=True, slots=True)
class Merge:
    """Old segments are merged into one."""


Step = Arrive | Checkpoint | Close | Crash | Merge


class Choices(Protocol):
    """A source of random choices; the first option is the simplest."""

    def pick[T](self, options: Sequence[T]) -> T:
        """Return one of the options."""

    def number(self, low: int, high: int) -> int:
        """Return an integer between low and high, both included."""

    def shuffle[T](self, items: Sequence[T]) -> list[T]:
        """Return the items in some order."""


class Draws:
    """Choices made by hypothesis."""

    def __init__(self, draw: Callable[[st.SearchStrategy[Any]], Any]) -> None:
        """Draw from the current test case."""
        self._draw = draw

    def pick[T](self, options: Sequence[T]) -> T:
        """Return one of the options, the first when shrunk."""
        return options[self.number(0, len(options) - 1)]

    def number(self, low: int, high: int) -> int:
        """Return an integer, the low one when shrunk."""
        return int(self._draw(st.integers(low, high)))

    def shuffle[T](self, items: Sequence[T]) -> list[T]:
        """Return a permutation, the original order when shrunk."""
        return list(self._draw(st.permutations(items)))


class Seeded:
    """Choices made by a seeded generator."""

    def __init__(self, seed: int) -> None:
        """Start from the seed."""
        self._random = random.Random(seed)  # noqa: S311 - simulation, not secrets

    def pick[T](self, options: Sequence[T]) -> T:
        """Return one of the options with equal probability."""
        return self._random.choice(options)

    def number(self, low: int, high: int) -> int:
        """Return an integer with equal probability."""
        return self._random.randint(low, high)

    def shuffle[T](self, items: Sequence[T]) -> list[T]:
        """Return a permutation with equal probability."""
        return self._random.sample(items, len(items))


def drawn[T](make: Callable[[Choices], T]) -> st.SearchStrategy[T]:
    """Return a hypothesis strategy for the results of a generator."""

    @st.composite
    def strategy(draw: Callable[[st.SearchStrategy[Any]], Any]) -> T:
        return make(Draws(draw))

    return strategy()


def draw_events(
    choices: Choices,
    size: int,
    units: int = 2,
    least: int = 1,
    contracts: Sequence[Contract] = (),
    *,
    by_body: bool = False,
) -> list[Event]:
    """Return `least` to `size` events and copies of them, in no order and without offsets.

    With `by_body`, records of one topic with equal bytes and event time have the same contract version, so that results
    do not depend on which is read first.
    """
    contracts = contracts or choices.pick((STEADY[:1], STEADY[:2], STEADY[:2], STEADY))
    span = choices.pick((72, 24, 48))
    variations = choices.pick((1, 2, 3))
    events: list[Event] = []
    count = choices.number(least, size)
    while len(events) < count:
        event_time = _time(choices, [event.event_time for event in events], span, contracts)
        unit = f"u{choices.number(1, units)}"
        contract = choices.pick(contracts)
        form = choices.pick(("single",) * 11 + ("copy",) * 4 + ("request",))
        if form == "copy" and events:
            events.append(_copy(choices, choices.pick(events), contracts, event_time))
        elif form == "request":
            events += _request(choices, unit, variations, contract, event_time)[: count - len(events)]
        else:
            events.append(_single_event(choices, unit, variations, contract, event_time))
    if by_body:
        first = {(e.topic, e.event_time, e.value): e.contract_version for e in reversed(events)}
        events = [replace(e, contract_version=first[e.topic, e.event_time, e.value]) for e in events]
    return events


def _time(choices: Choices, times: Sequence[int], span: int, contracts: Sequence[Contract]) -> int:
    if not times or choices.pick((True, False)):
        return EPOCH + HOUR * choices.number(0, span)
    edges = [0, 1, -1, HOUR, -HOUR, -ALLOWED_EARLINESS, -1 - ALLOWED_EARLINESS, ALLOWED_EARLINESS // 2]
    for window in sorted({contract.window_us for contract in contracts}):
        edges += [window, window - 1, -window, 1 - window, 2 * window, 2 * window - 1]
    return choices.pick(times) + choices.pick(edges)


def _request(choices: Choices, unit: str, variations: int, contract: Contract, start: int) -> list[Event]:
    """Return the exposure and the call outcome of each step of one request, such as an agent's or a retried one."""
    names = _names(choices, unit, variations, contract)
    request = choices.pick(({"user_request_id": "r1"}, {"user_request_id": None, "trace_id": "t1"}))
    events = []
    for step in range(choices.number(2, 3)):
        attempt_id = choices.pick((None, f"{start}-{step}"))
        attempt = names | _exposure_fields(choices, contract, names["variation"]) | request | {"event_id": attempt_id}
        events.append(_event(choices, "exposure", attempt, contract, start))

        seconds = choices.pick((1, 2, 8))
        values = {"latencyMs": 1_000.0 * seconds, "estimatedCost": 0.25, "refused": choices.pick((0.0, 1.0))}
        call = names | {"event": contract.call_event, "event_id": attempt_id and f"{attempt_id}.call", "values": values}
        events.append(_event(choices, "outcome", call, contract, start + seconds * SECOND))
        start += (seconds + choices.pick((0, 5, 6))) * SECOND  # a pause of over 5 s divides a trace
    return events


def _single_event(choices: Choices, unit: str, variations: int, contract: Contract, event_time: int) -> Event:
    kind = choices.pick(("exposure", "outcome", "guardrail", "exposure", "outcome"))
    body = _names(choices, unit, variations, contract)
    if kind == "exposure":
        body |= _exposure_fields(choices, contract, body["variation"])
    elif kind == "outcome":
        body |= _outcome_fields(choices)
    else:
        body |= {
            "guardrail": choices.pick(("unsafe_answer", "complaint")),
            "severity": choices.pick(("info", "severe")),
            "confirmed": choices.pick((None, False, True)),
            "values": {"value": choices.pick((0.0, 1.0))},
            "attributes": choices.pick((None, {"status": "open", "plan": "pro"})),
        }
    return _event(choices, kind, body, contract, event_time)


def _names(choices: Choices, unit: str, variations: int, contract: Contract) -> dict[str, Any]:
    """Return the fields that all kinds of event have."""
    return {
        "flag_key": contract.flag_key,
        "unit_id": unit,
        "variation": choices.pick(sorted(contract.variations)[:variations]),
        "event_id": choices.pick((None, None, None, "e1", "e2")),
        "event": choices.pick(("done", "done", "asked")),
        "trace_id": choices.pick((None, None, "t1", "t2")),
        "user_request_id": choices.pick((None, None, "r1", "r2")),
        "segments": choices.pick((None, (), ("paid",), ("free",), ("paid", "incident"))),
    }


def _exposure_fields(choices: Choices, contract: Contract, variation: str) -> dict[str, Any]:
    """Return what ran. Most calls differ from their route in at most one way, so that no cause hides another."""
    route = contract.variations[variation]
    deviations = (
        {"model_route": "model_z"},
        {"prompt_version": "p9"},
        {"retrieval_profile": "rich"},
        {"settings": json.dumps({"effort": "low"})},
        {"settings": json.dumps({STEP_MODELS: "model_z"})},
        {"settings": json.dumps({HELPER_MODELS: "model_z"})},
        {"model_route": None},
        dict.fromkeys(ROUTE_COLUMNS),
    )
    fields = {
        "model_route": route.model_route or "model_a",
        "prompt_version": route.prompt_version or "p1",
        "retrieval_profile": route.retrieval_profile or "plain",
        "settings": choices.pick((None, json.dumps({"effort": "high"}))),
        "assignment_unit": choices.pick(("conversation", "conversation_id", "conversationId", "user")),
        "fallback_used": choices.pick((False, False, False, True)),
        "failed": choices.pick((None, None, False, True)),
        "cancelled": choices.pick((None, None, False, True)),
        "attributes": choices.pick((None, {}, {"locale": "de"}, {"locale": "fr", "plan": "pro", "status": "open"})),
    }
    fields["error_type"] = "TimeoutError" if fields["failed"] else None
    for _ in range(choices.pick((0, 1, 1, 2))):
        fields |= choices.pick(deviations)
    return fields


def _outcome_fields(choices: Choices) -> dict[str, Any]:
    numbers = (None, 0.0, 1.0, 0.25, 2.5)  # sums of these are exact in any order
    values = {
        "solved": choices.pick((*numbers, 1.0, 1.0)),
        choices.pick(("cost", "cost", "cost", UNREADABLE_PREFIX + "cost")): choices.pick(numbers),
        choices.pick(("replyCount", "reply_count")): choices.pick(numbers),
        VERSION_MARKER: choices.pick((None, None, 0.0, 2.0)),
    }
    return {
        "values": {name: number for name, number in values.items() if number is not None},
        "listed_calls": '[{"model":"model_z"}]' if values.get("cost") else None,
        "attributes": choices.pick((None, None, {"status": "open"}, {"status": "shut", "plan": "pro"})),
    }


def _event(choices: Choices, kind: str, body: dict[str, Any], contract: Contract, event_time: int) -> Event:
    stamped = {"timestamp": event_time} if choices.pick((True, True, False)) else {}
    value = json.dumps({**body, **stamped}, sort_keys=True).encode()
    return Event(
        kind=kind,
        topic=f"{kind}s",
        offset=-1,
        event_time=event_time,
        record_time=event_time // SECOND * SECOND,
        contract_version=contract.version,
        value=value,
        checksum=c_int32(zlib.crc32(value)).value,
        key=body["unit_id"].encode(),
        headers=choices.pick(((), (("trace", b"\x00\xff"), ("empty", None)), ((REPLAYED_HEADER, b"a/0/1"),))),
        **body,
    )


def _copy(choices: Choices, origin: Event, contracts: Sequence[Contract], event_time: int) -> Event:
    """Return a copy; it may have another contract version and, without a timestamp in the body, another time."""
    versions = [
        contract.version
        for contract in contracts
        if contract.flag_key == origin.flag_key and origin.variation in contract.variations
    ]
    stamped = b'"timestamp"' in origin.value
    again = origin.event_time if stamped else choices.pick((origin.event_time, event_time))
    return replace(origin, event_time=again, contract_version=choices.pick([origin.contract_version, *versions]))


def in_order_of_arrival(events: Iterable[Event]) -> list[Event]:
    """Return the events with offsets that follow their order."""
    next_offsets: dict[str, int] = {}
    placed = []
    for event in events:
        offset = next_offsets.get(event.topic, 0)
        next_offsets[event.topic] = offset + 1
        placed.append(replace(event, offset=offset))
    return placed


def any_steps(choices: Choices, events: Sequence[Event]) -> list[Step]:
    """Return the events, more or less shuffled, with closes at any rising watermarks; some events are late."""
    return _of_all_kinds(choices, _steps(choices, in_order_of_arrival(_delayed(choices, events))))


def punctual_steps(choices: Choices, events: Sequence[Event]) -> list[Step]:
    """Return the events, more or less shuffled, with closes that make none of them late.

    No watermark exceeds event time plus allowed lateness of a later event.
    """
    arrivals = in_order_of_arrival(_delayed(choices, events))
    limits: list[int | None] = []
    ahead: int | None = None
    for event in reversed(arrivals):
        limits.append(ahead)
        least = event.event_time + ALLOWED_LATENESS
        ahead = least if ahead is None else min(ahead, least)
    return _steps(choices, arrivals, limits[::-1])


def steps_with_growth(choices: Choices, size: int, units: int = 2, least: int = 1) -> list[Step]:
    """Return steps of a flag whose contract is replaced several times by one with a longer window."""
    events = _delayed(choices, draw_events(choices, size, units, least, GROWING))
    order = [contract.version for contract in GROWING]
    arrivals = in_order_of_arrival(sorted(events, key=lambda e: order.index(e.contract_version)))
    return _of_all_kinds(choices, _steps(choices, arrivals))


def _delayed(choices: Choices, events: Sequence[Event]) -> list[Event]:
    """Return the events sorted by event time plus a delay of some of them."""
    delay = choices.pick((0, 2, 12, 30, 100)) * HOUR
    pairs = [(event.event_time + choices.pick((0, 0, delay, delay // 2)), event) for event in choices.shuffle(events)]
    return [event for _, event in sorted(pairs, key=lambda pair: pair[0])]


def _of_all_kinds(choices: Choices, steps: Sequence[Step]) -> list[Step]:
    """Make some of the closes decide everything, and the first ones those of an older version."""
    strict = choices.pick((0, 0, 0, len(steps) // 2))
    return [
        replace(
            step,
            everything=choices.pick((False, False, False, False, True)),
            earliness=0 if number < strict else ALLOWED_EARLINESS,
        )
        if isinstance(step, Close)
        else step
        for number, step in enumerate(steps)
    ]


def _steps(choices: Choices, arrivals: Sequence[Event], limits: Sequence[int | None] = ()) -> list[Step]:
    """Insert closes, checkpoints, crashes and merges between arrivals, about fifteen if there are many arrivals.

    The watermark of a close is one at which a window or event becomes due, and is seldom far beyond the last close. It
    never exceeds the limit at its position.
    """
    steps: list[Step] = []
    watermark = EPOCH
    gap = len(arrivals) // 40
    due: list[int] = []
    for index, event in enumerate(arrivals):
        steps.append(Arrive(event))
        due += [event.event_time + span for span in _SPANS]
        step = choices.pick(("close", "close", "checkpoint", "crash", "merge", "go on", "go on", "go on"))
        limit = limits[index] if limits else None
        if choices.number(0, gap) < gap or step == "go on":
            continue
        if step == "checkpoint":
            steps.append(Checkpoint())
        elif step == "merge":
            steps.append(Merge())
        else:
            ahead = sorted(instant for instant in due if instant >= watermark) or [watermark]
            wanted = ahead[choices.number(0, max(3, len(ahead) // 4)) % len(ahead)]
            if limit is not None:
                wanted = choices.pick((limit, min(wanted, limit)))
            if wanted >= watermark and step == "close":
                watermark = wanted
                steps.append(Close(wanted))
            elif wanted >= watermark:
                steps.append(Crash(wanted))
    return steps
