"""A verdict that rests on IDs which the data contradicts holds the release. True copies and slow steps do not."""

import json
from itertools import product
from uuid import NAMESPACE_OID, uuid5

import pytest

from contracts.durations import MINUTE
from contracts.times import format_time
from contracts.wire.markers import VERSION_MARKER
from readout.decide.explain.pauses import pause_kind
from tests.support.flag_services.splits import FLAGS
from tests.support.readout.releases import SOLVED, Play, metric, row, said, status
from tests.support.readout.slicing import PartitionedPlay, PicklingEngine, slice_finely
from tests.support.rehearsal import Rehearsal

pytestmark = pytest.mark.slow

SECOND = 1 / 86_400
CALL = "ai_model_call"
METRICS = {
    "solved": SOLVED,
    "latency": metric("latencyMs", "mean", "mean", "decrease", "6h", event=CALL, margin="20%"),
    "cost": metric("estimatedCost", "mean", "sum", "decrease", "6h", event=CALL, margin="20%"),
}
CONVERSATIONS = (0, 40, 1_500, 1_540)
"""The seconds at which a user begins the two turns of two conversations."""


def unique(unit, call):
    return {"eventId": f"{unit}-{call}", "userRequestId": f"{unit}-request-{call}"}


def started(root, play=Play, **fields):
    return play(root, metrics=METRICS, guardrailMetrics=["latency", "cost"], **fields)


def serve(play, ids=unique, *, days=(0, 2), seconds=CONVERSATIONS, slower=1.0, dearer=1.0, gain=0.3, control_ids=None):
    """Publish the calls of 400 users. `ids` returns fields of an exposure, given the user and the call's number."""
    for day, unit, variation in play.units(*days, 400):
        is_candidate = variation == "candidate"
        for call, second in enumerate(seconds):
            fields = (ids if is_candidate else control_ids or ids)(unit, call)
            latency = 2_000 * play.rng.uniform(0.8, 1.2) * (slower if is_candidate else 1)
            cost = play.rng.uniform(0.8, 1.2) * (dearer if is_candidate else 1)
            play.expose(day + second * SECOND, unit, variation, **{"eventId": f"{unit}-{call}"} | fields)
            values = {
                "latencyMs": latency,
                "estimatedCost": cost,
                "eventId": fields.get("eventId", f"{unit}-{call}") + ".call",
            }
            play.send("outcomes", day + (second + latency / 1_000) * SECOND, unit, variation, event=CALL, **values)
        is_solved = bool(play.rng.random() < 0.5 + gain * is_candidate)
        play.send("outcomes", day + 60 * SECOND, unit, variation, event="done", solved=is_solved)
    return play


def evidence(result):
    return next(proof.text for proof in result.proofs if proof.name == "evidence")


def repeated_event_id(unit, call):
    return {"eventId": "chatcmpl-1" if call else "chatcmpl-0"}


def turn_number(_, call):
    return {"userRequestId": f"turn-{call % 2}"}


def session_id(unit, call):
    return {"userRequestId": f"{unit}-session-{call // 2}"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("ids", "example"),
    [
        (turn_number, "'turn-0'"),
        (lambda unit, call: {"userRequestId": f"{unit}-turn-{call % 2}"}, "-turn-0'"),
        (lambda _, call: {"userRequestId": f"session-{call // 2}"}, "'session-0'"),
        (lambda *_: {"userRequestId": "0000"}, "'0000'"),
        (lambda unit, _: {"userRequestId": unit}, "such as 'u"),
    ],
)
def test_a_repeated_request_id_does_not_expand_a_slower_candidate(tmp_path, ids, example):
    result = serve(started(tmp_path), ids, slower=2.2).read()
    assert (result.next_step, row(result, "latency").verdict) == ("pause", "unfit")
    assert [(reason.rule, reason.metric) for reason in result.reasons] == [("ids", "latency")]
    assert all(words in said(result) for words in ("userRequestId", example, "latency (+1", "UUID"))
    assert row(result).verdict == "better"


@pytest.mark.nightly
@pytest.mark.parametrize("close", [True, False])
def test_a_repeated_event_id_does_not_make_a_dearer_candidate_cheaper(tmp_path, close):
    result = serve(started(tmp_path), repeated_event_id, control_ids=unique, dearer=1.6).read(close=close)
    cost = row(result, "cost")
    assert (result.next_step, cost.verdict, cost.cause) == ("pause", "unfit", "doubted_ids")
    assert cost.relative == pytest.approx(-0.2, abs=0.03)
    assert all(words in said(result) for words in ("eventId", "'chatcmpl-1'", "cost (+", "UUID"))
    assert "no record is missing" not in evidence(result)


def test_events_without_a_flag_are_checked_too(tmp_path):
    refunds = metric("amount", "mean", "sum", "decrease", event="refund", margin="20%")
    play = Play(tmp_path, metrics={"solved": SOLVED, "refunds": refunds}, guardrailMetrics=["refunds"])
    for day, unit, variation in play.units(0, 2, 400):
        play.call(day, unit, variation, 0.8 if variation == "candidate" else 0.5)
        for number in range(3 if variation == "candidate" else 1):
            amount = play.rng.uniform(9, 11)
            play.send("outcomes", day + number * 60 * SECOND, unit, None, event="refund", amount=amount, eventId="t7")
    result = play.read()
    assert (result.next_step, row(result, "refunds").cause) == ("pause", "doubted_ids")
    assert "'t7'" in said(result)


def test_dropped_events_that_change_no_verdict_are_reported_and_hold_nothing(tmp_path):
    result = serve(started(tmp_path), repeated_event_id).read()
    assert result.next_step == "expand"
    assert "rejected or lost. Different events have the same eventId, such as 'chatcmpl-1'" in evidence(result)


def test_events_that_only_control_lost_pause_a_test_until_they_are_explained(tmp_path):
    result = serve(started(tmp_path), control_ids=repeated_event_id).read()
    assert (result.next_step, row(result, "cost").verdict) == ("pause", "worse")
    assert pause_kind(result) == "doubt"
    assert "With the dropped events, the result is different: cost" in said(result)


def test_harm_still_stops_a_release_with_doubted_ids(tmp_path):
    result = serve(started(tmp_path), turn_number, slower=2.2, gain=-0.4).read()
    assert (result.next_step, row(result).verdict) == ("roll_back", "worse")


@pytest.mark.nightly
def test_a_canary_with_hidden_harm_does_not_start_its_test(tmp_path):
    steps = []
    for slower in (1, 2.2):
        play = started(tmp_path / str(slower), states=[("canary", 0)])
        steps.append(serve(play, turn_number, slower=slower).read().next_step)
    assert steps == ["start_test", "pause"]


def test_a_trace_does_not_hide_failures_behind_a_much_later_answer(tmp_path):
    def fails_at_first(unit, call):
        return {"traceId": unit, "failed": call == 0}

    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": METRICS["cost"]})
    result = serve(play, fails_at_first, control_ids=unique, seconds=(0, 7_200)).read()
    assert result.next_step == "pause"
    assert all(words in said(result) for words in ("same traceId", "failed or cancelled calls"))


@pytest.mark.nightly
@pytest.mark.parametrize("close", [True, False])
def test_true_duplicates_are_no_doubt(tmp_path, close):
    play = serve(started(tmp_path))
    for topic, log in play.lab.logs.items():
        candidates = [value for value in log if b"candidate" in value and b"eventId" in value]
        play.lab.publish(topic, *candidates, *(value.replace(b", ", b",") for value in candidates))
    result = play.read(close=close)
    assert result.next_step == "expand"
    assert evidence(result).endswith("no record is missing.")


@pytest.mark.parametrize("close", [True, False])
def test_a_correction_of_the_relay_is_no_doubt(tmp_path, close):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 2, 100):
        play.call(day, unit, variation, eventId="ticket")
        correction = {"event": "done", "solved": True, "cost": 1, "eventId": "ticket", VERSION_MARKER: 1}
        play.send("outcomes", day + 60 * SECOND, unit, variation, **correction)
    assert evidence(play.read(close=close)).endswith("no record is missing.")


def test_the_events_of_a_customer_are_checked_too(tmp_path):
    refunds = metric("amount", "mean", "sum", "decrease", event="refund", margin="20%", unit="customer_id")
    play = Play(tmp_path, metrics={"solved": SOLVED, "refunds": refunds}, guardrailMetrics=["refunds"])
    for day, unit, variation in play.units(0, 2, 400):
        play.call(day, unit, variation, ran={"attributes": {"customer_id": f"of-{unit}"}})
        for number in range(3 if variation == "candidate" else 1):
            refund = {"event": "refund", "amount": play.rng.uniform(9, 11), "eventId": "t7"}
            play.send("outcomes", day + number * 60 * SECOND, f"of-{unit}", None, **refund)
    result = play.read()
    assert (result.next_step, row(result, "refunds").cause) == ("pause", "doubted_ids")
    assert "'t7' of 'of-u" in said(result)


@pytest.mark.nightly
@pytest.mark.parametrize("seconds", [(0, 3, 600), (0, 90), (0, 3, 7_200)])
def test_slow_tools_and_approvals_hold_nothing_back(tmp_path, seconds):
    result = serve(started(tmp_path), lambda unit, _: {"userRequestId": unit + "-1"}, seconds=seconds).read()
    assert (result.next_step, status(result, "evidence")) == ("expand", "shown")


def test_what_only_looks_like_a_conversation_is_a_note(tmp_path):
    result = serve(started(tmp_path), session_id, slower=2.2).read()
    assert result.next_step == "expand"
    assert "may be several requests with the same userRequestId" in evidence(result)


@pytest.mark.nightly
@pytest.mark.parametrize(("tasks", "pause"), [(1, 20), (2, 20), (1, 4_000)], ids=["tools", "parallel", "approvals"])
def test_an_agent_that_sends_uuids_may_win_with_fewer_and_slower_steps(tmp_path, tasks, pause):
    play = started(tmp_path)
    for day, unit, variation in play.units(0, 2, 400):
        steps, thinking, solves = (2, 5_000, 0.8) if variation == "candidate" else (3, 2_000, 0.5)
        for task, step in product(range(tasks), range(steps)):
            began, call = day + (pause * step + 8 * task) * SECOND, f"{unit}-{task}-{step}"
            play.expose(began, unit, variation, eventId=call, userRequestId=str(uuid5(NAMESPACE_OID, f"{unit}-{task}")))
            latency, cost = (usual * play.rng.uniform(0.8, 1.2) for usual in (thinking, 1))
            values = {"latencyMs": latency, "estimatedCost": cost, "eventId": f"{call}.call"}
            play.send("outcomes", began + latency / 1_000 * SECOND, unit, variation, event=CALL, **values)
        play.send("outcomes", day + 60 * SECOND, unit, variation, event="done", solved=bool(play.rng.random() < solves))
    assert play.read().next_step == "expand"


def test_a_shared_trace_confirms_that_slow_steps_are_one_request(tmp_path):
    def traced(unit, call):
        return session_id(unit, call) | {"traceId": f"{unit}-trace-{call // 2}"}

    result = serve(started(tmp_path), traced, slower=2.2).read()
    assert (result.next_step, row(result, "latency").verdict) == ("expand", "as_good")
    assert "userRequestId" not in evidence(result)


@pytest.mark.nightly
def test_the_test_goes_on_once_the_service_is_fixed_and_the_earlier_time_is_offline(tmp_path):
    play = serve(started(tmp_path), repeated_event_id, control_ids=unique, dearer=1.6)
    assert "let the state ab begin after that fix" in said(play.read())

    serve(play, days=(3, 5))
    play.edit(states=[("offline", 0), ("ab", 3)])
    result = play.read()
    assert result.next_step == "expand"
    assert evidence(result).endswith("no record is missing.")


class RepeatingService(Rehearsal):
    """While it is broken, each user of the candidate has a second task, which fails, with the first task's ID."""

    is_broken = False

    def publish(self, topic, value):
        if topic != "outcomes" or not self.is_broken:
            super().publish(topic, value)
            return
        event = json.loads(value) | {"eventId": "task"}
        super().publish(topic, json.dumps(event).encode())
        if event["variation"] == "candidate":
            second_task = event | {"solved": False, "timestamp": format_time(self.now + MINUTE)}
            super().publish(topic, json.dumps(second_task).encode())


@pytest.mark.nightly
def test_an_automatic_expansion_is_held_until_the_fixed_release_has_started_over(tmp_path):
    def run_test(*, is_broken):
        release.respond()
        release.serve(24, 1_500)
        release.respond()
        release.is_broken = is_broken
        release.serve(24, 1_000)
        release.is_broken = False
        release.respond()

    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = RepeatingService(tmp_path, flag, "canary: 10%, test: 3d, automatic: [canary, ab, expand]")
        run_test(is_broken=True)
        assert release.steps[-1] == ("ab", "verified")
        held = release.readout()
        assert "a question is open. To answer, run evidence readout answer-route." in held.release.next.waits_for
        restart = "release stop answer-route and, once that has taken effect, evidence release advance answer-route"
        assert restart in held.questions[0].answers[1]

        release.stop()
        release.respond(1)
        release.serve(0.1, 100)
        release.respond()
        release.advance()
        run_test(is_broken=False)
        assert release.steps[-1] == ("expand", "applied")


@pytest.mark.nightly
def test_slices_give_the_same_doubts(tmp_path, monkeypatch):
    def both(unit, call):
        return turn_number(unit, call) | ({"eventId": f"{unit}-0"} if call == 1 else {})

    play = serve(started(tmp_path, PartitionedPlay), both, slower=2.2)
    whole = evidence(play.read())
    assert all(field in whole for field in ("eventId", "userRequestId"))
    slice_finely(monkeypatch, 400)
    assert evidence(play.read(open_engine=PicklingEngine())) == whole
