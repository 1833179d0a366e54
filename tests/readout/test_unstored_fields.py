"""A field that workers did not store is unknown. A field that they stored anyway counts for the whole test."""
# ruff: noqa: S608 - our own queries

import pytest

from contracts.times import to_microseconds
from readout.show.undecided_words import undecided_metrics
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.kinds import detectors_of
from sinks.committing.lineage import newest_manifests
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, said

pytestmark = pytest.mark.slow


def happened(event="closed", **where):
    return metric(None, "proportion", "happened", "increase", event=event, where=where)


UNSTORED = {
    "negated": happened(status={"not": "escalated"}),
    "absent": happened(error=None),
    "listed": happened(status="solved"),
    "mixed": happened(code={"not": "timeout"}),
    "flagless": happened("billed", status={"not": "escalated"}),
    "unlisted": happened(team={"not": "humans"}),
}
STORED = {
    "number": happened(escalated={"not": True}),
    "flagless_number": happened("billed", escalated=None),
    "attribute": happened(queue={"not": "humans"}),
    "omitted": metric("ok", "proportion", "last", "increase", event="closed", default=0),
}
ESCALATED = {"status": "escalated", "error": "gave up", "code": "timeout", "escalated": True}


def serve(play, since, **more):
    """Let the candidate escalate every second ticket, and control every tenth."""
    for number in range(400):
        day, unit, variation = since + number / 200, f"{since}-{number}", ("control", "candidate")[number % 2]
        play.call(day, unit, variation, 0.9 if number % 2 else 0.4)
        fields = {"status": "solved", "code": 200, "ok": True}
        if number % 4 == 1 or number % 20 == 0:
            fields = ESCALATED | {"attributes": {"queue": "humans", "team": "humans"}} | more
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)
        play.send("outcomes", day + MINUTE, unit, None, event="billed", **fields)


@pytest.mark.nightly
def test_a_metric_that_is_added_during_the_test_counts_only_what_was_stored(tmp_path):
    play = Play(tmp_path, attributes=["queue"])
    serve(play, 0)
    play.edit(metrics={"solved": SOLVED} | UNSTORED | STORED, guardrailMetrics=["negated"])
    result = play.read()
    assert result.next_step == "continue"
    assert [name for name in UNSTORED | STORED if row(result, name).value is None] == [*UNSTORED]
    assert "UTC: the field status was not stored" in said(result)
    assert [undecided.known for undecided in undecided_metrics(result)] == ["once units have values"]

    serve(play, 2)
    result = play.read()
    assert row(result, "negated").verdict == "worse"
    for name in UNSTORED | STORED:
        assert (row(result, name).control_value, row(result, name).value) == pytest.approx((0.9, 0.5), abs=0.02), name
    assert said(result).count("was not stored") == len(UNSTORED)

    for view in ("units_route", "comparison_route"):
        assert play.ask(f"SELECT count(negated), count(number) FROM {view} WHERE unit_id LIKE '0-%'") == [(0, 400)]


@pytest.mark.nightly
def test_a_boolean_that_no_earlier_event_has_is_known_unless_it_is_sent_as_text(tmp_path):
    play = Play(tmp_path)
    serve(play, 0, reopened="Y")
    added = {
        "real": happened(synthetic={"not": True}),
        "worded": happened(reopened={"not": True}),
    }
    play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=[])
    serve(play, 2, synthetic=True, reopened="Y")
    result = play.read()
    assert [row(result, name).value for name in added] == pytest.approx([0.75, 0.5], abs=0.02)
    assert said(result).count("was not stored") == 1


@pytest.mark.nightly
def test_a_boolean_that_the_service_begins_to_measure_is_not_diluted_by_earlier_events(tmp_path):
    play = Play(tmp_path)
    serve(play, 0)
    added = {
        "selected": happened(severe=True),
        "defaulted": metric("severe", "proportion", "last", "decrease", event="closed", default=0),
        "sent_before": happened(escalated=True),
    }
    play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=[])
    serve(play, 2, severe=True)
    result = play.read()
    assert [row(result, name).value for name in added] == pytest.approx([0.5] * 3, abs=0.02)
    assert said(result).count("was not stored") == 2


@pytest.mark.nightly
@pytest.mark.parametrize("edit_day", [1, 2, 3], ids=["before the deploy", "with the deploy", "after the deploy"])
def test_events_from_before_a_service_sent_both_answers_are_not_a_no(tmp_path, edit_day):
    added = {
        "calm": happened(angry={"not": True}),
        "flagless": happened("billed", angry={"not": True}),
        "served": happened(code={"not": 500}),
        "real": happened(synthetic={"not": True}),
        "optional": happened(vip={"not": True}),
    }
    play = Play(tmp_path)
    for number in range(800):
        day, unit, variation = number / 200, f"u{number}", ("control", "candidate")[number % 2]
        if day == edit_day:
            play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=[])
        fields = {"vip": number % 20 < 10} if number % 10 > 7 else {}
        if day >= 2:
            is_bad = number % 4 == 1
            fields |= {"angry": is_bad, "code": 500 if is_bad else 200} | ({"synthetic": True} if is_bad else {})
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)
        play.send("outcomes", day + MINUTE, unit, None, event="billed", **fields)

    result = play.read()
    assert [row(result, name).value for name in added] == pytest.approx([0.5, 0.5, 0.5, 0.75, 0.9], abs=0.02)
    assert said(result).count("begins with the units") == 3


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("first_probe", "edit", "first_counted"),
    [
        pytest.param(0, 40, 0, id="an early filter"),
        pytest.param(0, 700, 0, id="a late filter"),
        pytest.param(0, 790, 0, id="a filter after the deploy"),
        pytest.param(300, 40, 0, id="probes after the filter"),
        pytest.param(760, 40, 760, id="a new field"),
        pytest.param(800, 40, 0, id="no probe at all"),
    ],
)
def test_an_explicit_false_drops_the_earlier_events_only_if_true_is_new_too(tmp_path, first_probe, edit, first_counted):
    play = Play(tmp_path)
    for number in range(800):
        if number == edit:
            play.edit(metrics={"solved": SOLVED | {"where": {"synthetic": {"not": True}}}}, guardrailMetrics=[])
        is_probe = number >= first_probe and number % 100 == 99
        mark = {"synthetic": is_probe} if is_probe or number >= 760 else {}
        play.call(number / 100, f"u{number}", ("control", "candidate")[number % 2], **mark)
    play.call(9, "last", "control")

    solved = row(play.read())
    assert solved.control_units + solved.units == pytest.approx(800 - first_counted, abs=8)


@pytest.mark.parametrize(
    ("excluding", "listing", "good", "bad"),
    [({"not": True}, [False, None], False, True), ({"not": "escalated"}, ["closed", None], "closed", "escalated")],
)
def test_a_metric_of_the_first_flag_file_begins_with_its_field_unless_it_lists_null(
    tmp_path, excluding, listing, good, bad
):
    metrics = {"solved": SOLVED, "calm": happened(state=excluding), "listed": happened(state=listing)}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[])
    for number in range(800):
        day, unit, variation = number / 200, f"u{number}", ("control", "candidate")[number % 2]
        fields = {"state": bad if number % 4 == 1 else good} if day >= 3 else {}
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)

    result = play.read()
    assert [row(result, name).value for name in ("calm", "listed")] == pytest.approx([0.5, 0.875], abs=0.02)
    assert "the field state did not come before" in said(result)


@pytest.mark.nightly
def test_only_the_events_of_the_test_show_whether_a_service_sent_answers(tmp_path):
    added = {"calm": happened(angry={"not": True}), "tried": happened(trial={"not": True})}
    play = Play(tmp_path, day=-3, states=[("offline", -3), ("ab", 0)])
    for number in range(100):
        play.send("outcomes", -2, f"earlier{number}", None, event="closed")
    for number in range(400):
        day, unit, variation = number / 100, f"u{number}", ("control", "candidate")[number % 2]
        if day == 3:
            play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=[])
        trial = {"trial": number % 4 == 1} if day >= 3 or number == 10 else {}
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, None, event="closed", angry=number % 4 == 1, **trial)

    result = play.read()
    assert [row(result, name).value for name in added] == pytest.approx([0.5, 0.5], abs=0.02)
    assert "tried begins with the units" in said(result)
    assert "calm begins" not in said(result)


@pytest.mark.nightly
def test_a_field_begins_with_its_deploy_and_not_with_a_stray_answer(tmp_path):
    added = {
        "tried": happened(trial={"not": True}),
        "real": happened(synthetic={"not": True}),
        "served": happened(code={"not": 429}),
    }
    play = Play(tmp_path)
    for number in range(400):
        day, unit, variation = number / 100, f"u{number}", ("control", "candidate")[number % 2]
        if day == 3:
            play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=[])
        fields = {"trial": number % 4 == 1} if day >= 2 or number == 2 else {}
        if number % 100 == 1:
            fields |= {"synthetic": True, "code": 429}
        if number >= 395:
            fields |= {"synthetic": False, "code": 503}
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)

    result = play.read()
    assert row(result, "tried").value == pytest.approx(0.5, abs=0.02)
    assert said(result).count("begins with the units") == 1


def test_the_error_codes_of_a_past_outage_begin_no_field(tmp_path):
    play = Play(tmp_path)
    for number in range(200):
        day, unit, variation = number / 100, f"u{number}", ("control", "candidate")[number % 2]
        if number == 180:
            play.edit(metrics={"solved": SOLVED, "served": happened(code={"not": 429})}, guardrailMetrics=[])
        fields = {"code": 503 if number % 4 else 429} if 100 <= number < 140 else {}
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)

    result = play.read()
    served = row(result, "served")
    assert (served.control_units, served.units) == (98, 97)  # also the 100 units from before the outage
    assert (served.control_value, served.value) == pytest.approx((88 / 98, 1))  # 10 of control's units had code 429
    assert "begins with the units" not in said(result)


def test_open_events_show_that_a_boolean_was_sent_as_an_unlisted_attribute(tmp_path):
    play = Play(tmp_path, attributes=["plan"])
    serve(play, 0, attributes={"reopened": "true"})
    added = {"real": happened(synthetic={"not": True}), "unlisted": happened(reopened={"not": True})}
    play.edit(metrics={"solved": SOLVED} | added, guardrailMetrics=["unlisted"])
    result = play.read()
    assert [row(result, name).value for name in added] == [1, None]
    assert "the field reopened was not stored" in said(result)


@pytest.mark.nightly
def test_a_stored_number_does_not_make_unstored_texts_null(tmp_path):
    play = Play(tmp_path)
    serve(play, 0, error=429)
    serve(play, 2)
    play.edit(metrics={"solved": SOLVED, "absent": UNSTORED["absent"]}, guardrailMetrics=["absent"])
    serve(play, 4)
    result = play.read()
    assert row(result, "absent").value == pytest.approx(0.5, abs=0.02)
    assert "the field error was not stored" in said(result)


@pytest.mark.nightly
def test_a_new_rule_judges_no_unit_whose_text_was_not_stored(tmp_path):
    play = Play(tmp_path, attributes=["queue"])
    serve(play, 0)
    rules = {
        name: {"metric": name, "below": 0.5, "window": "1h"}
        for name in ("negated", "flagless", "number", "real", "attribute")
    }
    play.edit(
        metrics={"solved": SOLVED, "real": happened(synthetic={"not": True})} | UNSTORED | STORED,
        guardrailMetrics=[],
        rollbackWhen=rules,
    )
    serve(play, 2)
    play.work()

    detectors = detectors_of(play.contract())
    start, end = (to_microseconds(at(day)) for day in (0, 10))
    in_worker = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, start)
    history = read_history(play.root, detectors, play.contract().version, start, end)
    in_backtest = {detector: history.observations[detector.key] for detector in detectors}

    for observed in (in_worker, in_backtest):
        units = {detector.name: len(detector.units(observed[detector], 0).arrivals) for detector in detectors}
        assert units == {"negated": 400, "flagless": 400, "number": 800, "real": 800, "attribute": 800}


@pytest.mark.parametrize(("edit", "value"), [(0, 1), (700, None)], ids=["an early filter", "a filter after the test"])
def test_a_field_that_begins_after_a_test_takes_no_result_away(tmp_path, edit, value):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 2)])
    for number in range(800):
        if number == edit:
            play.edit(metrics={"solved": SOLVED, "real": happened(synthetic={"not": True})}, guardrailMetrics=[])
        day, unit, variation = number / 200, f"u{number}", ("control", "candidate")[number % 2]
        fields = {"synthetic": number % 20 == 0} if day >= 3 else {}
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, variation, event="closed", **fields)
    assert row(play.read(), "real").value == value
