"""What people read first: what to do, why, how bad it could still be, and when it will be known."""

import pytest
from msgspec import structs
from rich.console import Console

from readout.decide.explain import explanation
from readout.format import change, interval, unit_name
from readout.show import words
from readout.show.terminal import render_readout
from readout.show.undecided_words import margins, undecided_metrics
from readout.show.web.page import page
from tests.support.readout.observations import a_readout


def on_terminal(found, width=120):
    console = Console(width=width)
    with console.capture() as shown:
        console.print(render_readout(found, width))
    return shown.get()


BETTER = {"solved": 0.7}


@pytest.mark.parametrize(
    ("share", "more", "headline", "why"),
    [
        pytest.param(
            BETTER,
            {"units": 100_000},
            "Expand candidate",
            (
                "Better on solved (+10.0 points). Every guardrail metric is within its margin. "
                "The effect on solved was not checked for a change over time."
            ),
            id="a winner",
        ),
        pytest.param(
            BETTER,
            {},
            "Continue the test until about 23 June",
            "Better on solved (+10.0 points), but reopened and refunds could still be worse than the margin allows.",
            id="guardrails are open",
        ),
        pytest.param(
            {"cost": 0.05},
            {"units": 100_000},
            "Continue the test",
            "No difference is shown on solved (0.0 points so far). Better on cost (−5.0 points): if that is reason "
            "enough, give solved a non-inferiority margin.",
            id="as good and cheaper",
        ),
        pytest.param(
            {"cost": 0.05},
            {"units": 100_000, "margins": {"solved": 0.02}},
            "Expand candidate",
            "As good on solved, and better on cost (−5.0 points). Every guardrail metric is within its margin.",
            id="as good within a margin, and cheaper",
        ),
        pytest.param(
            {"solved": 0.57, "cost": 0.05},
            {"units": 100_000, "margins": {"solved": 0.05}},
            "Expand candidate",
            "Worse on solved (−3.0 points), but within its margin. Better on cost (−5.0 points). Every guardrail "
            "metric is within its margin.",
            id="a loss within the margin",
        ),
        pytest.param(
            {"solved": 0.57},
            {"units": 100_000, "margins": {"solved": 0.03}},
            "Continue the test",
            "Worse on solved (−3.0 points so far), though the loss may still be within the margin. The answer "
            "will not be complete on 29 June, the decision date.",
            id="a loss near the margin",
        ),
        pytest.param(
            {"refunds": 0.2, **BETTER},
            {},
            "Your choice: candidate is better on solved (+10.0 points), but worse on refunds (+10.0 points)",
            (
                "The gain is solved, at 70.0% against 60.0% (last per unit); the price is refunds, at 20.0% against "
                "10.0% (last per unit). To accept that price, write margin: 130% for refunds in the flag file, and "
                "deploy it. Then run evidence readout route. Otherwise keep control."
            ),
            id="a guardrail is worse",
        ),
        pytest.param(
            {"solved": 0.5, "refunds": 0.2},
            {},
            "Roll back candidate",
            "Worse on solved (−10.0 points) and refunds (+10.0 points).",
            id="harm",
        ),
        pytest.param(
            BETTER,
            {"known": {"reopened": 0.5, "refunds": 0.5}},
            "No verdict until the data for reopened and refunds is corrected",
            (
                "50% of candidate's units have no value for reopened and refunds, against 0% of control's: "
                "was the field renamed?"
            ),
            id="values are missing",
        ),
        pytest.param(
            BETTER,
            {"more": "  minimumUnits: 15000\n"},
            "Continue the test until about 22 June",
            "It is too early to tell: control has 10,000 of the 15,000 units that the flag file asks for, and will "
            "have them around 21 June.",
            id="too few units",
        ),
        pytest.param(
            BETTER,
            {"units": 100_000, "more": "  minimumDays: 14\n"},
            "Continue the test until about 22 June",
            "The primary metric covers 10.0 days of traffic; minimumDays is reached around 22 June. "
            "Better on solved (+10.0 points). Every guardrail metric is within its margin.",
            id="too few days",
        ),
    ],
)
def test_the_headline_and_summary_explain_the_proposal(share, more, headline, why):
    found = a_readout({"candidate": share}, **more)
    assert (explanation.headline(found), explanation.summary(found)) == (headline, why)


def test_each_variation_has_its_own_advice():
    found = a_readout({"fast": {"solved": 0.5}, "large": BETTER, "larger": {"cost": 0.05}}, units=100_000)
    _, advice = words.advice(found)
    assert [(each.variation, each.step) for each in advice] == [
        ("fast", "roll_back"),
        ("large", "expand"),
        ("larger", "continue"),
    ]
    assert explanation.headline(found) == "Roll back fast; large wins"


def test_a_reason_shared_by_all_variations_is_stated_once():
    found = a_readout({"fast": {}, "large": BETTER}, more="  minimumUnits: 15000\n")
    why, advice = words.advice(found)
    assert (why.count("It is too early to tell"), advice) == (1, [])


def test_an_undecided_metric_is_listed_once_for_the_worst_variation():
    found = a_readout({"small": {"refunds": 0.102}, "large": BETTER})
    reopened, refunds = undecided_metrics(found)
    assert (reopened.row.name, refunds.row.variation, refunds.allowed) == ("reopened", "small", "11.0%")
    assert float(refunds.could_be.rstrip("%")) > 11
    assert refunds.known == "29 June"
    assert explanation.headline(found) == "Continue the test until about 29 June"


@pytest.mark.parametrize(("control", "candidate"), [(0.1, 0.1), (0.1, 0.107), (0.005, 0.005), (0, 0.001)])
def test_the_suggested_smallest_margin_passes(control, candidate):
    shares = {"control": {"refunds": control}, "candidate": {"refunds": candidate, **BETTER}}
    [*_, smallest] = margins(a_readout(shares))
    margin = smallest.rstrip(".").split("refunds ")[1]
    again = a_readout(shares, margins={"refunds": margin})
    assert {row.name: row.verdict for row in again.metrics}["refunds"] == "as_good"


@pytest.mark.parametrize("shown", [on_terminal, page])
def test_sentences_use_the_actual_name_of_control(shown):
    text = shown(a_readout({"on": BETTER}, control="off"))
    assert "off" in text
    assert "control" not in text.partition("Each unit counts once")[0]


def test_an_interval_is_drawn_on_an_absolute_scale_if_control_is_zero():
    found = a_readout({"control": {"reopened": 0}, "candidate": {"reopened": 0.05}})
    row = next(row for row in found.metrics if row.name == "reopened")
    assert (row.relative, row.margin) == (None, "0")
    assert "━●━" in on_terminal(found).partition("Reopened")[2].partition("Refunds")[0]


def test_a_variation_without_units_has_a_readout_even_if_control_has_none():
    allocation = "  allocation: {control: 0.4, candidate: 0.3, other: 0.3}\n"
    found = a_readout({"candidate": {}, "other": {}}, units=50, more=allocation, absent=["control", "other"])
    assert found.proposals == {"candidate": "continue", "other": "continue"}


def test_a_tiny_significant_change_is_not_rounded_to_zero():
    solved, unchanged, *_ = a_readout({"candidate": {"solved": 0.6003}}, units=1_000_000_000).metrics
    assert (solved.verdict, change(solved), interval(solved)) == ("better", "+0.03 points", "+0.02 to +0.04")
    assert change(unchanged) == "0.000 points"
    assert change(structs.replace(solved, kind="mean")) == "+0.05%"
    narrow = structs.replace(solved, kind="mean", relative=0.048, relative_low=0.046, relative_high=0.051)
    assert (change(narrow), interval(narrow)) == ("+4.8%", "+4.6 to +5.1")


def test_units_are_named_in_the_plural():
    units = ["user_id", "company", "api_key", "searchId", "business_id"]
    assert [*map(unit_name, units)] == ["users", "companies", "api keys", "searches", "businesses"]
