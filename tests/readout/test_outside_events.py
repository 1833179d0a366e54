"""The second reading of events about requests outside the flag. `tests/one_meaning` has which events count."""

import pytest

from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row, said
from tests.support.readout.scenarios import better, guarded
from unit_metrics.entries.computing import EntryComputer

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

QUESTION = "Is each event only about its own request?"
MARK = {"attributes": {UNASSIGNED_ATTRIBUTE: "true"}}
HELPED = metric("helped", "mean", "mean", "increase", event="survey", margin="12%")
CANCELLED = metric(None, "proportion", "happened", "decrease", event="cancelled", margin=0.05)


def play_survey(root, loss, requests=("own", *"abcde"), **fields):
    play = guarded(root, extra=HELPED)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate, ran={"userRequestId": f"{unit} own"})
        for request in requests:
            helped = play.rng.random() < 0.65 - loss * (request == "own" and variation == "candidate")
            named = {"userRequestId": f"{unit} {request}", "eventId": request, **fields}
            play.send("outcomes", day + MINUTE, unit, None, event="survey", helped=bool(helped), **named)
    return play


def play_help_bot(root, loss):
    play = guarded(root, extra=CANCELLED)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if play.rng.random() < 0.1 + loss * (variation == "candidate"):
            play.send("outcomes", day + MINUTE, unit, None, event="cancelled", userRequestId="bot", **MARK)
    return play


@pytest.mark.parametrize(
    ("serve", "proposals"),
    [(play_survey, {"request": "pause", "unit": "expand"}), (play_help_bot, {"request": "expand", "unit": "pause"})],
)
def test_harm_under_one_reading_holds_a_winner_until_the_metric_has_either_answer(tmp_path, serve, proposals):
    play = serve(tmp_path, loss=0.2)
    held = play.read()
    assert (held.proposal, row(held, "extra").cause) == ("continue", "outside"), said(held)
    assert [question.text for question in held.questions] == [QUESTION]

    metrics = play.fields["metrics"]
    for about, proposal in proposals.items():
        play.edit(metrics=metrics | {"extra": metrics["extra"] | {"about": about}})
        answered = play.read()
        assert (answered.proposal, [*answered.questions]) == (proposal, []), said(answered)


@pytest.mark.parametrize("serve", [play_survey, play_help_bot])
def test_a_healthy_winner_is_not_asked(tmp_path, serve):
    result = serve(tmp_path, loss=0).read()
    assert (result.proposal, [*result.questions]) == ("expand", []), said(result)


@pytest.mark.parametrize(("state", "margin", "healthy"), [("canary", 0.05, "start_test"), ("ab", 0.001, "continue")])
@pytest.mark.parametrize("loss", [0, 0.3])
def test_harm_under_one_reading_is_asked_about_without_a_good_verdict(tmp_path, state, margin, healthy, loss):
    metrics = {"solved": SOLVED, "cancelled": CANCELLED | {"margin": margin}}
    play = Play(tmp_path, states=[(state, 0)], metrics=metrics, guardrailMetrics=["cancelled"])
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if (draw := play.rng.random()) < 0.1 + loss * (variation == "candidate"):
            play.send("outcomes", day + MINUTE, unit, None, event="cancelled", **MARK if draw > 0.1 else {})
    result = play.read()
    expected = ("continue", [QUESTION]) if loss else (healthy, [])
    assert (result.next_step, [question.text for question in result.questions]) == expected, said(result)


@pytest.mark.parametrize("place", ["the last day", "plan pro", None])
def test_harm_in_a_subgroup_under_one_reading_is_asked_about(tmp_path, place):
    metrics = {"solved": SOLVED, "cancelled": CANCELLED | {"margin": "60%"}}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=["cancelled"], attributes=["plan"])
    for day, unit, variation in play.units(0, 8, 2_400):
        plan = "pro" if play.rng.random() < 0.08 else "free"
        is_candidate = variation == "candidate"
        play.call(day, unit, variation, 0.5 + 0.3 * is_candidate, ran={"attributes": {"plan": plan}})
        is_harmed = is_candidate and {"the last day": day > 7, "plan pro": plan == "pro", None: False}[place]
        if (draw := play.rng.random()) < (0.75 if is_harmed else 0.22):
            play.send("outcomes", day + MINUTE, unit, None, event="cancelled", **MARK if draw > 0.2 else {})

    result = play.read()
    expected = ("continue", [QUESTION]) if place else ("expand", [])
    assert (result.proposal, [question.text for question in result.questions]) == expected, said(result)
    if place:
        assert "(about: unit), the result is: worse on cancelled" in said(result)
        assert place in result.questions[0].results[0]
        for about, is_expanded in {"request": True, "unit": False}.items():
            play.edit(metrics=metrics | {"cancelled": metrics["cancelled"] | {"about": about}})
            answered = play.read()
            assert (answered.proposal == "expand", [*answered.questions]) == (is_expanded, []), said(answered)


@pytest.mark.parametrize(("rate", "questions"), [(0.75, [QUESTION]), (0.22, [])], ids=["harmed", "healthy"])
def test_marked_events_that_begin_after_the_test_count_for_recent_traffic(tmp_path, rate, questions):
    metrics = {"solved": SOLVED, "cancelled": CANCELLED | {"margin": "60%"}}
    play = Play(tmp_path, states=[("ab", 0), ("decision", 8)], metrics=metrics, guardrailMetrics=["cancelled"])
    for day, unit, variation in play.units(0, 10, 1_500):
        is_candidate = variation == "candidate"
        play.call(day, unit, variation, 0.5 + 0.3 * is_candidate)
        if (draw := play.rng.random()) < (0.2 if day < 8.1 else rate if is_candidate else 0.22):
            play.send("outcomes", day + MINUTE, unit, None, event="cancelled", **MARK if draw > 0.2 else {})

    result = play.read()
    assert [question.text for question in result.questions] == questions, said(result)
    assert (result.next_step == "make_default") == (not questions)


def test_a_metric_with_only_marked_events_says_how_to_count_them(tmp_path):
    result = play_survey(tmp_path, loss=0, requests="a", **MARK).read()
    assert row(result, "extra").value is None
    assert "With all of them (about: unit), the result is" in said(result)


def test_events_about_the_flags_own_requests_are_counted_once(tmp_path, monkeypatch):
    counts = []
    count = EntryComputer._count  # noqa: SLF001 - each recount calls it
    monkeypatch.setattr(EntryComputer, "_count", lambda *args: counts.append(args) or count(*args))
    assert play_survey(tmp_path, loss=0, requests=["own"]).read().proposal == "expand"
    assert len(counts) == 1


def test_marked_events_stay_history(tmp_path):
    play = guarded(tmp_path, extra=metric("amount", "mean", "sum", "increase", event="paid", margin="10%"))
    for day, unit, variation, rate in better(play, count=600):
        habit = play.rng.uniform(1, 50)
        play.send("outcomes", -3, unit, None, event="paid", amount=habit, **MARK)
        play.call(day, unit, variation, rate)
        play.send("outcomes", day + MINUTE, unit, variation, event="paid", amount=habit + play.rng.random())
    assert row(play.read(), "extra").cuped_width < 0.2


@pytest.mark.parametrize(
    ("about", "trace"), [({}, "second"), ({"about": "request"}, "first"), ({"about": "unit"}, "third")]
)
def test_the_worst_trace_is_that_of_an_event_which_counts(tmp_path, about, trace):
    waited = metric("minutes", "mean", "max", "decrease", event="waited") | about
    play = Play(tmp_path, metrics={"waited": waited}, primaryMetric="waited", guardrailMetrics=[])
    feedback = {"first": {"userRequestId": "first"}, "second": {"userRequestId": "other"}, "third": MARK}
    for day, unit, variation in play.units(0, 1, 100):
        for turn, (name, fields) in enumerate(feedback.items()):
            play.expose(day + 10 * turn * MINUTE, unit, variation, traceId=name, userRequestId=name)
            minutes = turn + play.rng.random() + 9 * (variation == "candidate")
            play.send("outcomes", day + (10 * turn + 1) * MINUTE, unit, None, event="waited", minutes=minutes, **fields)
    assert {each.trace_id for each in play.read().traces} == {trace}


@pytest.mark.parametrize(("request_id", "proposal"), [("summary", "expand"), ("answer", "pause")])
def test_a_marked_finding_counts_only_if_it_names_a_request_of_the_flag(tmp_path, request_id, proposal):
    play = Play(tmp_path)
    finding = {"event": "review", "guardrail": "unsafe", "value": True, "severity": "severe", **MARK}
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate, ran={"userRequestId": f"{unit} answer"})
        if variation == "candidate" and play.rng.random() < 0.1:
            play.send("guardrails", day + MINUTE, unit, None, userRequestId=f"{unit} {request_id}", **finding)
    assert play.read().proposal == proposal
