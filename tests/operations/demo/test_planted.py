"""Checks the counts of the planted traffic: a second implementation of the rules counts them from the bytes alone."""

import json
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from itertools import chain
from statistics import mean
from typing import Any, Final

import pytest

from contracts.dead_letters import REASONS
from contracts.fates import UNJOINED_REASONS
from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.wire.partitioners import murmur2_partition
from operations.demo.demo import EXAMPLE
from operations.demo.planted import ARTICLE_UNIT, PlantedCounts, PlantedTraffic, generate_traffic
from operations.demo.ramp import STAGES, RampStage
from operations.demo.traffic import RESOLVED
from operations.publishing import ANY_PARTITION, SyntheticMessage
from pipeline.validate.decoder import BatchDecoder
from tests.support.join.marks import MARKS_OF_ALL_RELEASES

pytestmark = pytest.mark.nightly

NOW: Final = 1_780_000_000_000_000
MINUTE: Final = 60_000_000
HOUR: Final = 60 * MINUTE
PARTITIONS: Final = 6


def rng(seed: int) -> random.Random:
    return random.Random(seed)  # noqa: S311  # made-up traffic


@pytest.fixture(scope="module")
def contract() -> Contract:
    return load_contract(EXAMPLE.read_text(), str(EXAMPLE))


@pytest.fixture(scope="module")
def traffic(contract: Contract) -> PlantedTraffic:
    return generate_traffic(rng(15), NOW, contract, events=20_000, partitions=PARTITIONS)


def partition_of(message: SyntheticMessage) -> int:
    if message.partition != ANY_PARTITION:
        return message.partition
    return int(murmur2_partition([message.key.decode()], PARTITIONS)[0])


@dataclass(frozen=True)
class Event:
    """One valid message."""

    kind: str
    at: int
    body: dict[str, Any]
    value: bytes
    partition: int
    second: bool


@dataclass
class Window:
    """24 h of one unit and variation."""

    variation: str
    start: int
    exposures: list[dict[str, Any]] = field(default_factory=list)
    mismatched: bool = False

    def contains(self, at: int) -> bool:
        """Return whether the time is in the window."""
        return self.start <= at < self.start + 24 * HOUR


def refusal(message: SyntheticMessage, contract: Contract) -> str | None:
    """Return why a message is refused; None if it is valid."""
    if message.value is None:
        return "tombstone"
    try:
        body = json.loads(message.value)
    except ValueError:
        return "not_json"
    if not (body.get("unitId") and body["event"] and body.get("timestamp", "Z").endswith("Z")):
        return "schema_violation"
    if body.get("flagKey", contract.flag_key) != contract.flag_key:
        return "unknown_flag"
    if body.get("variation", "control") not in contract.variations:
        return "unknown_variation"
    return "future_timestamp" if time_of(message, body) > NOW + 10 * MINUTE else None


def time_of(message: SyntheticMessage, body: dict[str, Any]) -> int:
    if "timestamp" not in body:
        return message.timestamp_ms * 1_000
    return round(datetime.fromisoformat(body["timestamp"]).timestamp() * 1_000) * 1_000


def recount(traffic: PlantedTraffic, contract: Contract) -> PlantedCounts:
    """Compute from the bytes which facts and fates the messages must have."""
    facts, records = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    units: dict[str, list[Event]] = defaultdict(list)
    reached = [0] * PARTITIONS  # greatest event time of the first part, by partition
    for second, message in chain(((False, m) for m in traffic.first), ((True, m) for m in traffic.second)):
        reason = refusal(message, contract)
        if reason is not None:
            records["refused", reason] += 1
            continue
        assert message.value is not None
        body = json.loads(message.value)
        if "flagKey" not in body:
            records["by_unit", message.kind] += 1
            continue
        right = int(murmur2_partition([body["unitId"]], PARTITIONS)[0])
        at = time_of(message, body)
        if partition_of(message) != right:
            records["refused", "rerouted"] += 1
        elif not second:
            reached[right] = max(reached[right], at)
        units[body["unitId"]].append(Event(message.kind, at, body, message.value, right, second))
    for events in units.values():
        windows = judge(events, reached, records)
        for window in windows:
            facts.update((window.variation, mark) for mark in {"facts", *flags_of(window, windows, contract)})
    return PlantedCounts(facts, records)


def judge(events: list[Event], reached: list[int], records: Counter[tuple[str, str]]) -> list[Window]:
    late = [e for e in events if e.second and e.at + 25 * HOUR <= reached[e.partition] - MINUTE]
    if late:
        records["unjoined", "late"] += len(late)
    rest = sorted((e for e in events if e not in late), key=lambda e: e.at)
    windows: list[Window] = []
    for event in (e for e in rest if e.kind == "exposure"):
        own = [w for w in windows if w.variation == event.body["variation"] and w.contains(event.at)]
        if not own:
            own = [Window(event.body["variation"], event.at)]
            windows += own
        own[0].exposures.append(event.body)
        records["joined", "exposure"] += 1
    seen: set[object] = set()
    for event in (e for e in rest if e.kind != "exposure"):
        around = [w for w in windows if w.contains(event.at)]
        own = [w for w in around if w.variation == event.body["variation"]]
        identity = event.body.get("eventId", event.value)
        if not around:
            ended = any(w.start + 24 * HOUR <= event.at < w.start + 48 * HOUR for w in windows)
            records["unjoined", "outside_window" if ended else "no_exposure"] += 1
        elif identity in seen:
            records["unjoined", "duplicate"] += 1
        else:
            records["joined", event.kind] += 1
            around[0].mismatched |= not own
        seen.add(identity)
    return windows


def flags_of(window: Window, windows: Iterable[Window], contract: Contract) -> set[str]:
    route = contract.variations[window.variation]
    flags = set()
    for body in window.exposures:
        ran = (body["modelRoute"], body["promptVersion"], body["retrievalProfile"])
        if body["fallbackUsed"]:
            flags.add("fallback_contaminated")
        elif ran != (route.model_route, route.prompt_version, route.retrieval_profile):
            flags.add("route_drift")
        if body["assignmentUnit"] != "conversation":
            flags.add("assignment_unit_mismatch")
        if "incident_accounts" in body.get("segments", ()):
            flags.add("excluded_unit")
    if window.mismatched:
        flags.add("variation_mismatch")
    if any(w.variation != window.variation and abs(w.start - window.start) < 24 * HOUR for w in windows):
        flags.add("crossover")
    return flags


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_recounting_the_messages_gives_the_planted_totals(contract: Contract, seed: int) -> None:
    made = generate_traffic(rng(seed), NOW, contract, events=5_000, partitions=PARTITIONS)
    assert recount(made, contract) == made.planted


@pytest.mark.slow
def test_the_same_arguments_give_the_same_bytes(contract: Contract) -> None:
    once, again = (generate_traffic(rng(1), NOW, contract, events=2_000) for _ in range(2))
    assert once == again


@pytest.mark.slow
def test_another_seed_gives_other_bytes(contract: Contract) -> None:
    one, other = (generate_traffic(rng(seed), NOW, contract, events=2_000) for seed in (1, 2))
    assert one.first != other.first


def test_the_message_count_is_close_to_the_requested_count(traffic: PlantedTraffic) -> None:
    """The events of the ticket system are not included in the requested count."""
    alone = traffic.planted.records["by_unit", "outcome"]
    assert 20_000 <= len(traffic.first) + len(traffic.second) - alone < 20_020
    assert alone > 400


@pytest.mark.slow
@pytest.mark.parametrize("events", [500, 20_000])
def test_every_fault_is_planted(contract: Contract, events: int) -> None:
    planted = generate_traffic(rng(3), NOW, contract, events=events).planted
    assert {reason for fate, reason in planted.records if fate == "unjoined"} == {*UNJOINED_REASONS}
    assert {reason for fate, reason in planted.records if fate == "refused"} == {
        *{*REASONS} - {*UNJOINED_REASONS, "bad_framing", "too_large", "misplaced", "internal"},
        "rerouted",
    }
    assert {mark for _, mark in planted.facts} == {"facts", *MARKS_OF_ALL_RELEASES} - {"wrong_state"}


def test_the_candidate_is_worse_as_assigned_and_better_on_clean_units(traffic: PlantedTraffic) -> None:
    """The candidate's fallbacks are planted on hard units, so its clean units are easier than average."""
    resolved: dict[tuple[str, bool], list[bool]] = defaultdict(list)
    fell_back = set()
    for message in (*traffic.first, *traffic.second):
        if message.kind == "exposure" and b'"fallbackUsed":true' in (message.value or b""):
            fell_back.add(message.key)
    for message in (*traffic.first, *traffic.second):
        found = re.search(rb'"variation":"(\w+)".*"resolvedWithoutEscalation":(true|false)', message.value or b"")
        if found:
            resolved[found[1].decode(), message.key in fell_back].append(found[2] == b"true")
    clean = {name: mean(resolved[name, False]) for name in RESOLVED}
    assigned = {name: mean(resolved[name, False] + resolved[name, True]) for name in RESOLVED}
    assert assigned == pytest.approx(RESOLVED, abs=0.02)
    assert assigned["control"] > assigned["candidate"]
    assert clean["control"] < clean["candidate"]


@pytest.mark.parametrize("stage", STAGES, ids=lambda stage: f"{stage.state} at {stage.share}")
def test_each_stage_has_its_share_of_the_candidate(traffic: PlantedTraffic, stage: RampStage) -> None:
    first_hours = range(stage.start(NOW) // 1_000, (stage.start(NOW) + 12 * HOUR) // 1_000)
    exposures = [m for m in (*traffic.first, *traffic.second) if m.kind == "exposure" and m.timestamp_ms in first_hours]
    assert mean(b'"candidate"' in (m.value or b"") for m in exposures) == pytest.approx(stage.share, abs=0.03)


@pytest.mark.slow
def test_the_decoder_refuses_exactly_the_planted_invalid_records(contract: Contract, traffic: PlantedTraffic) -> None:
    decoder = BatchDecoder(ContractBook([contract]), max_value_bytes=1 << 20, max_future_us=10 * MINUTE)
    reasons: Counter[str] = Counter()
    for kind in ("exposure", "outcome", "guardrail"):
        messages = [m for m in (*traffic.first, *traffic.second) if m.kind == kind]
        records = [Record(n, m.timestamp_ms, 0, m.key, m.value) for n, m in enumerate(messages)]
        decoded = decoder.decode(kind, kind + "s", records, NOW)
        reasons.update(refused.reason for refused in decoded.refused)
        assert decoded.events.num_rows + decoded.unit_events.num_rows + len(decoded.refused) == len(messages)
    assert reasons == {
        reason: count
        for (fate, reason), count in traffic.planted.records.items()
        if fate == "refused" and reason != "rerouted"
    }


def test_messages_arrive_out_of_order_by_less_than_a_minute(contract: Contract, traffic: PlantedTraffic) -> None:
    for part in (traffic.first, traffic.second):
        newest = 0
        for message in part:
            at = message.timestamp_ms
            assert at > newest - 60_000 or at * 1_000 < NOW - 40 * HOUR, "neither in order nor late"
            newest = max(newest, at)


def test_windows_of_misplaced_messages_are_still_open_after_the_first_part(traffic: PlantedTraffic) -> None:
    end = max(message.timestamp_ms for message in traffic.first)
    misplaced = [message for message in traffic.first if message.partition != ANY_PARTITION]
    assert len(misplaced) == traffic.planted.records["refused", "rerouted"]
    assert all(message.timestamp_ms * 1_000 + 24 * HOUR > end * 1_000 for message in misplaced)
    assert all(message.partition == ANY_PARTITION for message in traffic.second)


def test_the_example_conversation_in_the_manual_has_an_outcome_without_a_timestamp(traffic: PlantedTraffic) -> None:
    exposure, outcome = (m for m in traffic.first if m.key == ARTICLE_UNIT.encode())
    assert (exposure.kind, outcome.kind) == ("exposure", "outcome")
    assert b"timestamp" not in (outcome.value or b"")
    assert 0 < outcome.timestamp_ms - exposure.timestamp_ms < 10 * 60_000


def test_no_message_is_dated_in_the_future(traffic: PlantedTraffic) -> None:
    assert all(message.timestamp_ms * 1_000 < NOW for message in (*traffic.first, *traffic.second))
