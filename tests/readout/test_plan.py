"""How long a test takes until it can show a change."""

import json
import sys
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from cli.main import main
from contracts.flags import load_contract
from contracts.metrics.intervals import SummaryStats
from contracts.metrics.margins import Margin
from operations.dev.starter import StarterFlag
from readout.decide.plan import (
    IntervalDesign,
    PlanningInputs,
    ValuesPerUnit,
    minimum_detectable_effect,
    plan,
    units_to_show,
)
from readout.statistics import ConfidenceLevel
from tests.support.commands import run
from tests.support.pipeline.records import CONTRACT, EXAMPLE
from tests.support.readout.half_width import half_width
from tests.support.readout.lakes import FLAG, experiment, written

pytestmark = pytest.mark.nightly

DESIGN = IntervalDesign("proportion", ConfidenceLevel(0.01, tuned_to=4_000))
CORRECTED = SummaryStats(0, 0.114, 0.101)


@pytest.mark.parametrize("share", [0.5, 0.05])
@pytest.mark.parametrize("change", [0.3, 0.01, 0.0005])
def test_the_plan_returns_the_smallest_size_that_detects_the_change(change: float, share: float) -> None:
    design = IntervalDesign("proportion", ConfidenceLevel(0.01, 4_000), share)
    units = units_to_show(CORRECTED, change, design)
    assert units is not None
    assert (
        minimum_detectable_effect(CORRECTED, units, design)
        < change
        <= minimum_detectable_effect(CORRECTED, units - 1, design)
    )


def test_about_half_of_the_tests_show_a_change_at_the_planned_size() -> None:
    units, rng = units_to_show(CORRECTED, 0.02, DESIGN), np.random.default_rng(1)
    assert units is not None
    shares = rng.binomial(units // 2, [0.114, 0.134], (1_000, 2)) / (units // 2)
    summaries = [[SummaryStats(units // 2, share, share * (1 - share)) for share in pair] for pair in shares.tolist()]
    shown = [b.value - a.value > half_width(a, b, 4_000, 0.01, rare=1) for a, b in summaries]
    assert 0.4 < np.mean(shown) < 0.6


def test_a_change_of_zero_has_no_sample_size() -> None:
    assert units_to_show(SummaryStats(0, 0.0, 0.0), 0.0, DESIGN) is None


def test_a_rare_event_needs_enough_units_for_its_absence_to_be_significant() -> None:
    units = units_to_show(SummaryStats(0, 0.0, 0.0), 0.001, DESIGN)
    assert units is not None
    assert 10_000 < units < 20_000


def test_the_plan_counts_units_without_a_value_and_the_metric_window() -> None:
    summaries = {"resolved": SummaryStats(900, 0.64, 0.2304)}
    found = plan(
        CONTRACT,
        PlanningInputs(summaries, {"control": 1_000, "candidate": 1_000}, 1_000, {"resolved": ValuesPerUnit(0.9, 0.9)}),
        Margin(0.02, is_relative=False),
    )
    resolved, corrected, latency, *_ = found.metrics
    complete = plan(
        CONTRACT, PlanningInputs(summaries, {"control": 900, "candidate": 900}, 1_000), Margin(0.02, is_relative=False)
    )
    assert complete.metrics[0].units is not None
    assert resolved.units == pytest.approx(complete.metrics[0].units / 0.9, abs=2)
    assert resolved.days == -(-resolved.units // 1_000) + 1, "the last outcome may come a day later"
    assert (corrected.units, found.slowest) == (None, "resolved")
    assert found.minimum_units == pytest.approx(resolved.units / 2, abs=1)
    assert latency.change == Margin(0.1, is_relative=True), "points are no change of a latency"


def test_the_slowest_metric_accounts_for_the_metric_window() -> None:
    contract = load_contract(EXAMPLE.replace("aggregate: any, window: 24h", "aggregate: any, window: 30d"), "f.yaml")
    summaries = {"resolved": SummaryStats(0, 0.6, 0.24), "human_correction": CORRECTED}
    found = plan(contract, PlanningInputs(summaries, {}, 10_000), Margin(0.02, is_relative=False))
    assert found.slowest == "human_correction"
    assert found.minimum_units == pytest.approx(found.metrics[0].units / 2, abs=1)


@pytest.mark.parametrize(("lately", "times"), [(0.1, 1), (0.05, 2), (0, None)])
def test_returning_customers_do_not_increase_the_sample_size_of_a_metric_per_customer(
    lately: float, times: int | None
) -> None:
    def units(gives: ValuesPerUnit) -> int | None:
        figures = PlanningInputs(
            {"resolved": SummaryStats(50, 0.6, 0.24)}, {"control": 500, "candidate": 500}, 100, {"resolved": gives}
        )
        return plan(CONTRACT, figures, Margin(0.02, is_relative=False)).metrics[0].units

    assert units(ValuesPerUnit(0.1, lately)) == (
        times and pytest.approx(times * units(ValuesPerUnit(0.1, 0.1)), rel=0.01)
    )


@pytest.fixture
def evidence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):  # type: ignore[no-untyped-def]
    """Return a function that plans a test, and returns the exit code and what is printed."""
    (tmp_path / "flags").mkdir()
    (tmp_path / "flags" / "route.yaml").write_text(EXAMPLE)
    monkeypatch.setenv("EVIDENCE_FLAGS", str(tmp_path / "flags"))
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path / "lake"))

    def planned(*arguments: str) -> tuple[int, str]:
        monkeypatch.setattr(sys, "argv", ["evidence", "plan", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        output = capsys.readouterr()
        return int(ended.value.code or 0), output.out or output.err

    return planned


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "the lake has no figures of support_answer_model_route yet; give control's value, such as --baseline 64%"),
        (["--detect", "2"], '--detect 2: write it as "2 points" of a proportion, or 10% of control'),
        (["--baseline", "x=1%"], "--baseline x=1%: name a metric, such as resolved=64%; there are: resolved, human_"),
        (["--baseline", "cost=1%"], "--baseline cost=1%: cost is a mean; it needs its standard deviation, such as"),
        (["--baseline", "101%"], "--baseline 101%: resolved is a proportion; it needs a share such as 64%"),
        (["--baseline", "latency=9"], "--baseline latency=9: latency is a quantile; it needs the figures of a lake"),
    ],
)
def test_missing_plan_inputs_are_reported_in_one_line(evidence, options: list[str], message: str) -> None:  # type: ignore[no-untyped-def]
    code, output = evidence("support_answer_model_route", *options)
    assert code == 2
    assert output.startswith(f"evidence: {message}")
    assert output.count("\n") == 1


def test_a_test_is_planned_before_there_is_a_lake(evidence) -> None:  # type: ignore[no-untyped-def]
    baselines = ["--baseline", "64%", "--baseline", "cost=0.0115+-0.009"]
    code, output = evidence("support_answer_model_route", *baselines, "--units-a-day", "2600", "--detect", "2 points")
    assert code == 0
    assert "2 points" in output
    assert "Resolved takes longest" in output


@pytest.mark.slow
def test_a_running_test_is_planned_from_the_lake(tmp_path: Path) -> None:
    written(tmp_path / "lake", experiment(2_000), FLAG)
    ended = run({"EVIDENCE_LAKE": str(tmp_path / "lake")}, "plan", "answers", "--detect", "5%", "--json")
    found = json.loads(ended.stdout)
    [resolved] = found["metrics"]
    assert (ended.returncode, found["units"], resolved["change"]) == (0, 2_000, "5%")
    assert found["units_a_day"] == pytest.approx(200, rel=0.1)
    assert resolved["today"] > 0.05
    assert resolved["units"] > 2_000


@pytest.mark.slow
def test_the_plan_of_a_new_release_reads_points_and_includes_the_canary(tmp_path):
    StarterFlag("answer", "a", "b", plan={"canary": "5%", "test": "28d"}).save(tmp_path, datetime.now(UTC))
    environment = {"EVIDENCE_FLAGS": str(tmp_path), "EVIDENCE_LAKE": str(tmp_path / "lake")}
    options = ["plan", "answer", "--baseline", "70%", "--units-a-day", "200", "--detect", "2 points"]
    found = json.loads(run(environment, *options, "--json").stdout)
    assert (found["canary_days"], found["total_days"]) == (3, pytest.approx(125, abs=2))
    assert "But its test ends after 28d" in run(environment, *options).stdout
