"""Generated events are valid for any flag; live traffic depends only on its seed and clock."""

import json
import random
from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from statistics import fmean
from typing import Final

import pytest

from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.times import to_datetime
from operations.demo.demo import EXAMPLE
from operations.demo.traffic import EventFactory, HarmName, LiveTraffic, PlantedHarm, encode
from operations.dev.starter import StarterFlag
from operations.publishing import SyntheticMessage
from pipeline.validate.decoder import BatchDecoder

NOW: Final = 1_780_000_000_000_000
SECOND: Final = 1_000_000

STRING_FLAG: Final = """\
flag:
  key: summary_model
  type: string
  variations:
    control: summary_model_a
    candidate: summary_model_b
"""

BOOLEAN_FLAG: Final = """\
flag:
  key: summaries_on
  type: boolean
  variations:
    on: true
    off: false
"""


def rng(seed: int) -> random.Random:
    return random.Random(seed)  # noqa: S311  # made-up traffic


def example() -> Contract:
    return load_contract(EXAMPLE.read_text(), str(EXAMPLE))


def refusals(contracts: list[Contract], messages: list[SyntheticMessage], now_us: int) -> Counter[str]:
    decoder = BatchDecoder(ContractBook(contracts), max_value_bytes=1 << 20, max_future_us=60 * SECOND)
    reasons: Counter[str] = Counter()
    for kind in ("exposure", "outcome", "guardrail"):
        own = [message for message in messages if message.kind == kind]
        records = [Record(n, m.timestamp_ms, 0, m.key, m.value) for n, m in enumerate(own)]
        reasons.update(refused.reason for refused in decoder.decode(kind, kind, records, now_us).refused)
    return reasons


def live(seed: int, count: int, harm: PlantedHarm | None = None) -> list[SyntheticMessage]:
    """Return what is published in `count` tenths of a second."""
    traffic = LiveTraffic(rng(seed), [example()], harm)
    return [message for n in range(count) for message in traffic.messages_at(NOW + n * SECOND // 10)]


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(EXAMPLE.read_text(), id="json flag with an experiment"),
        pytest.param(STRING_FLAG, id="string flag"),
        pytest.param(BOOLEAN_FLAG, id="boolean flag"),
    ],
)
def test_generated_events_are_valid_for_any_flag(text: str) -> None:
    contract = load_contract(text, "flag.yaml")
    bodies = EventFactory(rng(0), contract)
    messages = []
    for unit in map(str, range(50)):
        variation = bodies.variation(unit)
        for kind, body in (
            ("exposure", bodies.exposure(unit, variation, NOW)),
            ("outcome", bodies.outcome(unit, variation, NOW)),
            ("guardrail", bodies.guardrail(unit, variation, NOW)),
        ):
            messages.append(SyntheticMessage(kind, unit.encode(), encode(body), NOW // 1_000))
    assert refusals([contract], messages, NOW) == {}


def test_an_outcome_has_a_value_for_each_metric() -> None:
    body = EventFactory(rng(0), example()).outcome("u", "control", NOW)
    assert {"resolvedWithoutEscalation", "humanCorrection", "latencyMs", "estimatedCost"} <= body.keys()


def test_a_unit_keeps_its_variation_and_attributes() -> None:
    one, other = EventFactory(rng(1), example()), EventFactory(rng(2), example())
    assert [one.variation(str(n)) for n in range(20)] == [other.variation(str(n)) for n in range(20)]
    at = [bodies.exposure("u", "control", NOW)["attributes"] for bodies in (one, other)]
    assert at[0] == at[1]


def test_the_same_seed_and_clock_give_the_same_live_traffic() -> None:
    assert live(5, 300) == live(5, 300) != live(6, 300)


def test_live_outcomes_follow_the_exposure_of_their_unit() -> None:
    exposed: set[bytes] = set()
    kinds: Counter[str] = Counter()
    for message in live(5, 3_000):
        kinds[message.kind] += 1
        if message.kind == "exposure":
            exposed.add(message.key)
        else:
            assert message.key in exposed
    assert kinds["exposure"] > kinds["outcome"] > kinds["guardrail"] > 0


@pytest.mark.slow
def test_few_live_events_are_refused_or_published_twice() -> None:
    messages = live(5, 10_000)
    refused = refusals([example()], messages, NOW + 10_000 * SECOND)
    assert {"not_json", "schema_violation", "unknown_flag", "unknown_variation"} == refused.keys()
    assert 30 < refused.total() < 150
    assert 0 < len([b for a, b in pairwise(messages) if a == b]) < 50


def seen(messages: list[SyntheticMessage], variation: str) -> dict[HarmName, float]:
    """Return the share of events of a variation in which each harm shows."""
    bodies = [json.loads(message.value) for message in messages if message.value and message.value.endswith(b"}")]
    own = [body for body in bodies if body.get("variation") == variation]
    shown, ended = ([body for body in own if field in body] for field in ("fallbackUsed", "latencyMs"))
    best = {body["unitId"] for body in shown if body["attributes"]["plan"] == "enterprise"}

    def share(found: Iterable[bool]) -> float:
        return sum(each := [*found]) / max(len(each), 1)

    return {
        "fallbacks": share(body["fallbackUsed"] for body in shown),
        "failures": share(body.get("failed", False) for body in shown),
        "latency": share(body["latencyMs"] > 4_000 for body in ended),
        "quality": share(not body["resolvedWithoutEscalation"] for body in ended),
        "cost": share(body["estimatedCost"] > 0.018 for body in ended),
        "segment": share(not body["resolvedWithoutEscalation"] for body in ended if body["unitId"] in best),
        "unsafe": share(body.get("confirmed", False) for body in own),
        "silence": 1 - 2 * len(own) / len(bodies),
    }


HEALTHY: Final = {
    "fallbacks": 0,
    "failures": 0,
    "latency": 0,
    "quality": 0.35,
    "cost": 0.05,
    "segment": 0.35,
    "unsafe": 0,
    "silence": 0,
}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("variation", ["control", "candidate"])
def test_an_experiment_without_harm_is_healthy(variation: str) -> None:
    assert seen(live(5, 10_000), variation) == pytest.approx(HEALTHY, abs=0.06)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "share"),
    [
        ("fallbacks", 0.3),
        ("failures", 0.3),
        ("latency", 0.58),
        ("quality", 0.7),
        ("cost", 0.39),
        ("segment", 0.7),
        ("unsafe", 0.005),
        ("silence", 1),
    ],
)
def test_a_harm_affects_only_the_candidate_and_only_after_its_start(harm: HarmName, share: float) -> None:
    begins = NOW + 500 * SECOND
    messages = live(5, 15_000, PlantedHarm(harm, begins))
    before = [message for message in messages if message.timestamp_ms < begins // 1_000]
    after = [message for message in messages if message.timestamp_ms >= begins // 1_000]
    assert seen(before, "candidate")[harm] == pytest.approx(HEALTHY[harm], abs=0.1)
    assert seen(after, "candidate")[harm] == pytest.approx(share, rel=0.3)
    assert seen(after, "control")[harm] == pytest.approx(HEALTHY[harm] if harm != "silence" else -1, abs=0.1)


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("harm", "field", "ratio"),
    [("quality", "solved", 0.46), ("latency", "latencyMs", 3), ("cost", "estimatedCost", 1.5)],
)
def test_harms_reach_the_metrics_of_the_starter_file(tmp_path, harm, field, ratio):
    contract = StarterFlag("answer", "old", "new").save(tmp_path, to_datetime(NOW))
    live = LiveTraffic(random.Random(1), [contract], PlantedHarm(harm, NOW))  # noqa: S311 - a simulation
    texts = [message.value for second in range(3_000) for message in live.messages_at(NOW + second * SECOND)]
    bodies = [json.loads(text) for text in texts if field.encode() in text and text.endswith(b"}")]
    means = {name: fmean(body[field] for body in bodies if body["variation"] == name) for name in contract.variations}
    assert means["candidate"] / means["control"] == pytest.approx(ratio, rel=0.2)
