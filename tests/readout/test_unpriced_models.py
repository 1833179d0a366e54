"""A release with the flag file of `evidence init`, whose models have no price."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from contracts.metrics.traits import PRICE_FIX
from contracts.times import format_time
from readout.decide.explain.explanation import summary
from readout.decide.readout import readout
from readout.observe.lake import observe
from tests.support.flag_services.splits import FLAGS
from tests.support.pipeline.lab import Lab
from tests.support.readout.answer_lake import flag_in_its_test
from tests.support.readout.lakes import joined
from tests.support.readout.starter_release import StarterRehearsal

pytestmark = pytest.mark.slow


@pytest.fixture
def release(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = StarterRehearsal(tmp_path, flag, {"canary": "20%", "test": "28d"})
        for stage in ("canary", "ab"):
            release.advance(stage, why="a test")
            release.respond(1)
        yield release


def cost_of(readout):
    return next(row for row in readout.metrics if row.name == "cost")


@pytest.mark.nightly
@pytest.mark.parametrize("unpriced", [["control", "candidate"], ["candidate"]])
def test_the_first_readout_names_both_ways_out_and_tokens_pass(release, unpriced):
    advice = f"No call of {' or '.join(unpriced)} has a price, so cost cannot be compared. {PRICE_FIX}"
    release.unpriced = unpriced
    release.serve(1, 14)
    assert advice in summary(release.readout())

    release.serve(72, 400)
    assert (summary(release.readout()), cost_of(release.readout()).value) == (advice, None)
    assert not [note for note in release.readout().notes if "default: 0" in note]

    release.edit("estimatedCost", "outputTokens")
    release.serve(1, 5)
    assert cost_of(release.readout()).verdict == "as_good"
    assert not any(proof.blocks for proof in release.readout().proofs)


@pytest.mark.nightly
def test_calls_without_token_counts_get_the_advice_to_request_the_usage(release):
    release.edit("estimatedCost", "inputTokens")
    release.serve(72, 400)
    assert "No call has a value for cost. In a stream, request the usage with include_usage" in summary(
        release.readout()
    )


@pytest.mark.nightly
def test_a_candidate_with_prices_for_some_calls_gets_the_same_advice(release):
    release.serve(24, 100)
    release.unpriced = ["candidate"]
    release.serve(12, 200)
    release.unpriced = []
    release.serve(48, 200)
    assert f"does a model have no price? {PRICE_FIX}" in summary(release.readout())


def test_a_candidate_that_only_fails_does_not_lack_a_price(release):
    release.serve(1, 14, failing=["candidate"])
    release.expose([0], "candidate", modelRoute="gpt-5", failed=True)
    call = {"event": "ai_model_call", "flagKey": release.flag.key, "unitId": "user 0", "variation": "candidate"}
    release.publish(
        "outcomes", json.dumps(call | {"latencyMs": 30_000, "timestamp": format_time(release.now)}).encode()
    )
    release.work()
    assert "candidate" in release.readout().provisional[1].variations  # it has a latency
    assert "price" not in summary(release.readout())


@pytest.mark.nightly
@pytest.mark.parametrize("is_abandoned", [True, False])
def test_abandoned_streams_are_named_instead_of_a_price(tmp_path, is_abandoned):
    start = datetime.now(UTC) - timedelta(days=4)
    lab = Lab(contracts=(flag_in_its_test(start),))
    for number in range(800):
        variation, model = [("v1", "gpt-4o"), ("v2", "gpt-4.1")][number % 2]
        lacks_cost = number // 2 % (5 if variation == "v2" else 50) == 0
        cost = {"abandoned": is_abandoned} if lacks_cost else {"estimatedCost": 0.003 + number % 7 / 10_000}
        names = {"flagKey": "answer", "unitId": f"user_{number}", "variation": variation}
        names["timestamp"] = (start + timedelta(minutes=7 * number)).isoformat()
        for topic, fields in (
            ("exposures", {"event": "shown", "eventId": f"e{number}", "assignmentUnit": "user", "modelRoute": model}),
            ("outcomes", {"event": "ai_model_call", "eventId": f"e{number}.call", "latencyMs": 800, **cost}),
            ("outcomes", {"event": "task_done", "solved": number % 3 > 0}),
        ):
            lab.publish(topic, json.dumps(names | fields).encode())

    said = str(readout(observe(joined(tmp_path, lab), "answer", datetime.now(UTC))).proofs)
    assert bool(re.search(r"Users abandoned 20.?\d?% of v2's streams, against 2.?\d?% of v1's", said)) == is_abandoned
    assert ("does a model have no price?" in said) != is_abandoned
