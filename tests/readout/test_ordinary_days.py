"""Everyday faults, run through the real decoder and join: a worse variation is never expanded."""

import json
from datetime import datetime, timedelta

import numpy as np
import pytest

from contracts.flags import load_contract
from readout.decide.explain.reasons import reasons
from readout.decide.readout import readout
from readout.observe.lake import observe
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import BEGIN, joined

pytestmark = pytest.mark.slow

HEAD = """\
flag:
  key: route
  type: json
  variations: {control: {modelRoute: a}, candidate: {modelRoute: b}}
experiment:
  key: test
  states: [{state: ab, from: 2026-06-08T00:00:00Z}]
  allocation: {control: 0.5, candidate: 0.5}
  primaryMetric: solved
"""
SOLVED = "    solved: {event: done, field: solved, kind: proportion, aggregate: last, window: 1h, goal: increase}\n"
COST = "    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 1h, goal: decrease, margin: 20%}\n"
DAYS = 10


class Day:
    """Draws the random outcomes of each unit."""

    def __init__(self, seed=1):
        self.rng = np.random.default_rng(seed)

    def happens(self, share):
        return bool(self.rng.random() < share)

    def cost(self, mean=1.0):
        return round(float(self.rng.gamma(4, mean / 4)), 4)


def proposal(root, metrics, outcomes, *, guardrails=(), units=4_000, days=DAYS + 1, failed=None):
    """Return the readout of a test, its proposal and the reasons for it.

    `outcomes` returns the events of a unit, given its variation, the part of the test that has passed, and a `Day`:
    fields of an outcome, each with the name of its event.
    """
    text = HEAD + (f"  guardrailMetrics: [{', '.join(guardrails)}]\n" if guardrails else "") + "  metrics:\n" + metrics
    day, lab = Day(), Lab(contracts=(load_contract(text, "route.yaml"),), lateness=0)
    for number in range(units):
        variation, part = ("control", "candidate")[number % 2], number / units
        at = BEGIN + timedelta(days=DAYS * part)
        of = {"flagKey": "route", "unitId": f"unit{number}", "variation": variation}
        ran = {
            "modelRoute": {"control": "a", "candidate": "b"}[variation],
            "promptVersion": "p",
            "retrievalProfile": "r",
        }
        shown = {"event": "shown", "assignmentUnit": "user", "fallbackUsed": False, **ran}
        fault = {"failed": True} if failed == variation else {}
        lab.publish("exposures", _event(at, **of, **shown, **fault))
        for event, fields in outcomes(variation, part, day):
            lab.publish("outcomes", _event(at + timedelta(minutes=5), **of, event=event, **fields))
    found = readout(observe(joined(root, lab), "route", BEGIN + timedelta(days=days)))
    return found, found.proposal, " ".join(reasons(found))


def _event(at: datetime, **fields):
    return json.dumps({"timestamp": at.isoformat(timespec="milliseconds"), **fields}).encode()


def test_losing_bad_outcomes_does_not_make_a_winner(tmp_path):
    def outcomes(variation, part, day):
        solved = day.happens(0.60 if variation == "control" else 0.57)
        if variation == "control" or solved or day.happens(0.5):
            yield "done", {"solved": solved}

    _, found, why = proposal(tmp_path, SOLVED, outcomes)
    assert found == "pause"
    assert "of candidate's units have no value for solved, against 0% of control's: was the field renamed?" in why


def test_omitting_false_in_one_variation_does_not_make_a_winner(tmp_path):
    def outcomes(variation, part, day):
        solved = day.happens(0.6)
        yield "done", {"solved": solved} if solved or variation == "control" else {"other": 1}

    assert proposal(tmp_path, SOLVED, outcomes)[1] == "pause"


@pytest.mark.nightly
def test_omitting_false_in_all_variations_is_reported(tmp_path):
    def outcomes(variation, part, day):
        yield "done", {"solved": True} if day.happens(0.6) else {"other": 1}

    _, found, why = proposal(tmp_path, SOLVED, outcomes)
    assert found == "pause"
    assert "does the service leave out false? If so, add default: 0" in why
    for fix in ("default", "missing"):  # with one event per unit, both are right
        counted = SOLVED.replace("window", f"{fix}: 0, window")
        assert proposal(tmp_path / fix, counted, outcomes)[1] == "continue"


def test_a_renamed_field_does_not_hide_a_tripled_cost(tmp_path):
    def outcomes(variation, part, day):
        better = 0.6 if variation == "control" else 0.7
        name, factor = ("cost", 1) if part < 0.6 else ("costUsd", 3 if variation == "candidate" else 1)
        yield "done", {"solved": day.happens(better), name: day.cost() * factor}

    _, found, why = proposal(tmp_path, SOLVED + COST, outcomes, guardrails=["cost"])
    assert found == "pause"
    assert "No unit has had a value for cost since 14 June" in why


REFUND = "    refund: {event: refunded, field: amount, kind: mean, aggregate: sum, window: 1h, goal: decrease}\n"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("missing", "expected"), [("missing: null, ", "continue"), ("", "pause"), ("missing: 0, ", "pause")]
)
def test_tripled_refunds_prevent_an_expansion(tmp_path, missing, expected):
    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.6 if variation == "control" else 0.7)}
        if day.happens(0.05 if variation == "control" else 0.15):
            yield "refunded", {"amount": day.cost(20)}

    metrics = SOLVED + REFUND.replace("window", f"{missing}window")
    _, found, why = proposal(tmp_path, metrics, outcomes, guardrails=["refund"])
    assert found == expected
    assert ("Count over all units instead, with missing: 0" in why) == ("null" in missing)


def test_a_candidate_whose_calls_all_fail_is_paused(tmp_path):
    def outcomes(variation, part, day):
        if variation == "control":
            yield "done", {"solved": day.happens(0.6)}

    found, what, why = proposal(tmp_path, SOLVED, outcomes, units=2_400, failed="candidate")
    assert what == "pause"
    assert "100% of candidate's units have no value for solved" in why
    assert found.metrics[0].value is None


def test_a_guardrail_that_is_not_known_yet_keeps_a_winner_from_being_expanded(tmp_path):
    corrected = (
        "    corrected: {event: done, field: corrected, kind: proportion, aggregate: any, window: 1h, goal: decrease}\n"
    )

    def outcomes(variation, part, day):
        is_control = variation == "control"
        yield (
            "done",
            {
                "solved": day.happens(0.6 if is_control else 0.7),
                "corrected": day.happens(0.114 if is_control else 0.134),
            },
        )

    found, what, why = proposal(tmp_path, SOLVED + corrected, outcomes, guardrails=["corrected"])
    assert what in {"continue", "pause"}
    assert found.metrics[0].verdict == "better"
    assert "corrected could still be worse than the margin allows" in why


def test_a_better_variation_whose_guardrails_hold_is_expanded(tmp_path):
    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.6 if variation == "control" else 0.7), "cost": day.cost()}

    _, found, why = proposal(tmp_path, SOLVED + COST, outcomes, guardrails=["cost"])
    assert found == "expand"
    assert why.startswith("Better on solved (+")


def test_as_good_and_cheaper_is_a_reason_to_expand(tmp_path):
    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.6), "cost": day.cost(1.0 if variation == "control" else 0.7)}

    metrics = SOLVED.replace("increase}", "increase, margin: 0.08}") + COST
    assert proposal(tmp_path, metrics, outcomes, guardrails=["cost"])[1] == "expand"


def test_cost_per_solved_ticket_is_compared_as_a_ratio(tmp_path):
    """The candidate has the same cost per unit, but solves more tickets."""
    each = "    each: {kind: ratio, numerator: cost, denominator: solved, goal: decrease}\n"

    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.4 if variation == "control" else 0.8), "cost": day.cost()}

    found, _, _ = proposal(tmp_path, SOLVED + COST + each, outcomes)
    row = next(row for row in found.metrics if row.name == "each")
    assert (row.control_value, row.value) == (pytest.approx(2.5, rel=0.08), pytest.approx(1.25, rel=0.08))
    assert (row.verdict, row.low < -1.25 < row.high) == ("better", True)


def test_each_metric_waits_for_its_own_window(tmp_path):
    """A metric with a window of an hour has values for more units than a metric with a window of a week."""
    rating = "    rating: {event: done, field: solved, kind: mean, aggregate: last, window: 7d, goal: increase}\n"

    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.6)}

    found, _, why = proposal(tmp_path, SOLVED + rating, outcomes, guardrails=["rating"], units=3_000)
    known = {row.name: row.units for row in found.metrics}
    assert known["solved"] > 1_400
    assert 300 < known["rating"] < 500, "those of the first three days"
    assert "Rating could still be worse than the margin allows" in why


def test_a_metric_without_any_values_is_reported(tmp_path):
    def outcomes(variation, part, day):
        yield "done", {"solved": day.happens(0.6), "costs": day.cost()}

    _, found, why = proposal(tmp_path, SOLVED + COST, outcomes, guardrails=["cost"], units=400)
    assert found == "pause"
    assert "No outcome has a value for cost: is the event or the field misspelt?" in why


def test_a_thumbs_down_of_minus_1_counts_as_no(tmp_path):
    def outcomes(variation, part, day):
        yield "done", {"solved": 1 if day.happens(0.6 if variation == "control" else 0.75) else -1}

    found, what, _ = proposal(tmp_path, SOLVED, outcomes, units=2_000)
    assert what == "expand"
    assert found.metrics[0].value == pytest.approx(0.75, abs=0.04)
