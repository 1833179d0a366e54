"""A release with the flag file of `evidence init`, whose models have no price."""

import json

import pytest

from contracts.metrics.traits import PRICE_FIX
from contracts.times import format_time
from readout.decide.explain.explanation import summary
from tests.support.flag_services.splits import FLAGS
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
