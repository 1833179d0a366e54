"""A service that leaves out false and 0 releases no worse candidate, and optional values hold no good one back."""

import json
import re

import pytest

from tests.support.readout.releases import MINUTE, Play, at, metric, row, said

pytestmark = pytest.mark.slow

OMITEMPTY = """
{"event":"done","flag_key":"route","unit_id":9007199254740993,"variation":"control","timestamp":"2026-06-08T10:15:30.123456789Z","solved":true,"errors":2}
{"event":"done","flag_key":"route","unit_id":9007199254740993,"variation":"control","timestamp":"2026-06-08T10:15:30.123456789Z"}
"""
PROTOJSON = """
{"event":"done","flagKey":"route","unitId":"9007199254740993","variation":"control","timestamp":"2026-06-08T10:15:30.123456789Z","solved":true,"errors":"2"}
{"event":"done","flagKey":"route","unitId":"9007199254740993","variation":"control","timestamp":"2026-06-08T10:15:30.123456789Z"}
"""
SERIALIZED = {"omitempty": OMITEMPTY.split(), "protojson": PROTOJSON.split()}
"""The output of Go 1.26 and google.golang.org/protobuf 1.33, for a solved task with 2 errors, and for false and 0."""
RATES = {"control": 0.75, "candidate": 0.6}


def solved(kind, aggregate, **more):
    return metric("solved", kind, aggregate, "increase", margin="5%", **more)


def release(root, metrics, outcomes, units=800):
    """Return a release whose first metric is primary. `outcomes` yields a unit's fields, given `happens`."""
    primary, *guardrails = metrics
    play = Play(root, metrics=metrics, primaryMetric=primary, guardrailMetrics=guardrails)
    for day, unit, variation in play.units(0, 8, units):
        has_failed = play.rng.random() < 0.05
        play.expose(day, unit, variation, **({"failed": True} if has_failed else {}))
        for number, fields in enumerate(outcomes(variation, lambda share: bool(play.rng.random() < share))):
            play.send(
                "outcomes", day + (number + 1) * MINUTE, unit, variation, event="done", **({} if has_failed else fields)
            )
    play.expose(9, "last", "control")
    return play


def text(result):
    return said(result) + str(result.proofs)


@pytest.mark.nightly
@pytest.mark.parametrize("serializer", SERIALIZED)
def test_the_advice_gives_the_true_figures_of_stored_events(tmp_path, serializer):
    metrics = {"solved": solved("mean", "mean"), "errors": metric("errors", "mean", "mean", "decrease")}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[])
    sent = {"control": [], "candidate": []}
    for number, (day, _, variation) in enumerate(play.units(0, 8, 500)):
        unit = str(2**53 + number)
        play.expose(day, unit, variation)
        for task in range(4):
            sent[variation].append(play.rng.random() < RATES[variation])
            event = SERIALIZED[serializer][not sent[variation][-1]].replace("9007199254740993", unit)
            event = event.replace("2026-06-08T10:15:30", f"{at(day + (task + 1) * MINUTE):%Y-%m-%dT%H:%M:%S}")
            play.lab.publish("outcomes", event.replace("control", variation).encode())
    play.expose(9, "last", "control")
    control, candidate = (sum(tasks) / len(tasks) for tasks in sent.values())

    result = play.read()
    assert (result.proposal, row(result).verdict) == ("pause", "unfit")
    absent = f"absent from {1 - control:.0%} of control's events and {1 - candidate:.0%} of candidate's"
    assert f"solved is always true, and is {absent}" in text(result)
    assert f"errors is never 0, and is {absent}" in text(result)

    for key, value, name in re.findall(r"add (\w+): (\d) to the metric (\w+)", text(result)):
        metrics[name] |= {key: json.loads(value)}
    play.edit(metrics=metrics)
    result = play.read()
    assert (row(result).control_value, row(result).value) == pytest.approx((control, candidate), abs=1e-4)
    assert row(result, "errors").value == pytest.approx(2 * candidate, abs=1e-3)
    assert row(result).verdict == "worse"
    assert "leave out" not in text(result)
    [(in_view,)] = play.ask("SELECT avg(solved) FROM units_route WHERE variation = 'candidate'")
    assert in_view == pytest.approx(candidate)


@pytest.mark.nightly
def test_a_field_that_is_only_true_decides_no_kind_of_metric(tmp_path):
    wrong = {
        "last": solved("proportion", "last"),
        "last_or_0": solved("proportion", "last", missing=0),
        "mean_or_0": solved("mean", "mean", missing=0),
        "each": solved("proportion", "each"),
        "all": solved("proportion", "all"),
        "sum": solved("mean", "sum", missing=None),
        "median": solved("quantile", "mean", quantile=0.5),
        "ratio": {"kind": "ratio", "numerator": "tasks", "denominator": "sum", "goal": "decrease"},
        "unsolved": metric(None, "proportion", "happened", "decrease", where={"solved": False}),
    }
    right = {
        "any_or_0": solved("proportion", "any", missing=0),
        "sum_or_0": solved("mean", "sum", missing=0),
        "plain_sum": solved("mean", "sum"),
        "tasks": metric(None, "mean", "count", "increase"),
        "fixed": metric(None, "proportion", "happened", "decrease", where={"solved": [0, None]}),
    }

    def outcomes(variation, happens):
        return ({"solved": True} if happens(RATES[variation]) else {} for _ in range(3))

    result = release(tmp_path, wrong | right, outcomes).read()
    assert {name for name in wrong | right if row(result, name).cause == "only_yes"} == {*wrong}
    assert "write solved: [0, null] in the where of the metric unsolved" in text(result)
    assert row(result, "fixed").verdict == "worse"


def test_one_variation_may_leave_out_false_alone(tmp_path):
    def outcomes(variation, happens):
        results = [happens(0.7) for _ in range(4)]
        return ({"solved": result} if result or variation == "control" else {} for result in results)

    result = release(tmp_path, {"solved": solved("proportion", "last")}, outcomes).read()
    assert result.proposal == "pause"
    assert "solved is always true in candidate, and is absent from" in text(result)


@pytest.mark.nightly
def test_omitted_zeros_and_rare_harm_do_not_make_a_candidate_as_good(tmp_path):
    def outcomes(variation, happens):
        errors = {"errors": 1 + happens(0.5)} if happens(0.2 if variation == "control" else 0.5) else {}
        escalated = {"escalated": True} if happens(0.07 if variation == "control" else 0.09) else {}
        yield {"solved": happens(0.5 if variation == "control" else 0.8)} | errors | escalated

    metrics = {
        "solved": solved("proportion", "last"),
        "errors": metric("errors", "mean", "mean", "decrease", margin="30%"),
        "escalated": metric("escalated", "mean", "mean", "decrease", margin="30%"),
    }
    result = release(tmp_path, metrics, outcomes).read()
    assert result.proposal == "continue"
    assert (row(result, "errors").cause, row(result, "escalated").verdict) == ("never_zero", "too_few")


def test_optional_and_constant_values_hold_nothing_back(tmp_path):
    def outcomes(variation, happens):
        is_solved = happens(0.5 if variation == "control" else 0.7)
        fields = {"solved": is_solved, "valid": True}
        fields |= {"rating": 4 + happens(0.5)} if happens(0.3 if variation == "control" else 0.45) else {}
        fields |= {"up": happens(0.95)} if happens(0.5) else {}
        fields |= {"solved_after_s": 60 + happens(0.5)} if is_solved else {}
        yield fields | ({"refused": True} if happens(0.01) else {})

    metrics = {
        "solved": solved("proportion", "last"),
        "valid": metric("valid", "proportion", "last", "increase", margin="10%"),
        "mostly_valid": metric("valid", "mean", "mean", "increase", margin="10%"),
        "rating": metric("rating", "mean", "mean", "increase", margin="10%"),
        "up": metric("up", "proportion", "last", "increase", margin="15%"),
        "solved_after": metric("solved_after_s", "mean", "mean", "decrease", margin="10%"),
    }
    result = release(tmp_path, metrics, outcomes, units=1_200).read()
    assert result.proposal == "expand", text(result)


def test_a_filter_on_an_omitted_false_names_the_cause(tmp_path):
    def outcomes(_variation, happens):
        yield {"solved": happens(0.7)} | ({"escalated": True} if happens(0.2) else {})

    result = release(tmp_path, {"solved": solved("mean", "mean", where={"escalated": False})}, outcomes).read()
    assert "write escalated: [0, null] in the where of the metric solved" in text(result)
