"""Experiments with typical pitfalls, run through the real decoder and join: the readout must still decide correctly."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec import to_builtins

from contracts.errors import UnknownFlag
from readout.decide.readout import readout
from readout.observe.lake import observe
from tests.support.readout.lakes import BEGIN, FLAG, Unit, experiment, written

DAY = 24 * 60


def read(lake: Path, days: float = 12) -> dict[str, Any]:
    """Return the readout as its JSON has it."""
    found: dict[str, Any] = to_builtins(readout(observe(lake, "answers", BEGIN + timedelta(days=days))))
    return found


def checks(found: dict[str, Any]) -> dict[str, bool]:
    return {check["name"]: check["ok"] for check in found["checks"]}


@pytest.mark.slow
def test_a_better_candidate_is_expanded(tmp_path: Path) -> None:
    found = read(written(tmp_path, experiment(4_000, control=0.55, candidate=0.7)))
    assert (found["proposal"], found["grade"]) == ("expand", "clean")
    [row] = found["metrics"]
    assert row["low"] < 0.15 < row["high"]
    assert {name for name, ok in checks(found).items() if not ok} == set()


@pytest.mark.slow
def test_a_worse_candidate_is_rolled_back(tmp_path: Path) -> None:
    assert read(written(tmp_path, experiment(4_000, control=0.7, candidate=0.55)))["proposal"] == "roll_back"


@pytest.mark.slow
def test_the_test_continues_if_the_variations_are_equal(tmp_path: Path) -> None:
    assert read(written(tmp_path, experiment(4_000)))["proposal"] == "continue"


@pytest.mark.slow
def test_fallbacks_on_hard_units_do_not_create_a_false_winner(tmp_path: Path) -> None:
    """The candidate has no effect, but falls back on conversations that cannot be resolved."""
    units = [
        replace(unit, fell_back=unit.variation == "candidate" and not unit.resolved and number % 4 == 0)
        for number, unit in enumerate(experiment(8_000))
    ]
    found = read(written(tmp_path, units))
    assert found["proposal"] == "continue"
    assert found["grade"] == "contaminated"
    assert [name for name, ok in checks(found).items() if not ok] == ["fallback"]
    assert found["clean"][0]["verdict"] == "better", "clean units alone would name a winner"


@pytest.mark.slow
def test_missing_outcomes_contaminate_the_readout(tmp_path: Path) -> None:
    """Half of the unresolved conversations of the candidate have no outcome."""
    units = [
        replace(unit, resolved=None) if unit.variation == "candidate" and not unit.resolved and number % 2 else unit
        for number, unit in enumerate(experiment(4_000))
    ]
    found = read(written(tmp_path, units))
    assert found["grade"] == "contaminated"
    assert not checks(found)["answered"]


@pytest.mark.slow
def test_a_unit_without_an_outcome_has_no_value(tmp_path: Path) -> None:
    """Half of the units of both variations have no outcome."""
    units = [replace(unit, resolved=None) if n % 2 else unit for n, unit in enumerate(experiment(6_000))]
    found = read(written(tmp_path, units))
    [row] = found["metrics"]
    assert row["control_value"] == pytest.approx(0.6, abs=0.04)
    assert found["grade"] == "clean"


@pytest.mark.nightly
@pytest.mark.slow
def test_a_canary_before_the_test_does_not_count(tmp_path: Path) -> None:
    """All conversations became easier when the test began. With the canary included, its split would make a winner."""
    canary = [
        replace(unit, name=f"c{unit.name}", minute=unit.minute * 0.6 - 7 * DAY)
        for unit in experiment(4_000, control=0.4, candidate=0.4, share=0.05, seed=2)
    ]
    found = read(written(tmp_path, [*canary, *experiment(4_000, control=0.7, candidate=0.7)]))
    assert sum(found["units"].values()) == 4_000
    assert found["metrics"][0]["verdict"] == "open"


@pytest.mark.slow
def test_units_that_return_count_once(tmp_path: Path) -> None:
    units = experiment(2_000)
    again = [replace(unit, minute=unit.minute + 3 * 60, resolved=True) for unit in units[:500]]
    found = read(written(tmp_path, [*units, *again]))
    assert sum(found["units"].values()) == 2_000
    assert found["metrics"][0]["control_value"] == pytest.approx(0.6, abs=0.05), "the first window counts"


@pytest.mark.slow
def test_calls_that_fail_count_against_their_variation(tmp_path: Path) -> None:
    """Every fifth call of the candidate fails, and its conversation is not resolved."""
    units = [
        replace(unit, failed=True, resolved=False) if unit.variation == "candidate" and number % 5 == 0 else unit
        for number, unit in enumerate(experiment(6_000, control=0.7, candidate=0.7))
    ]
    found = read(written(tmp_path, units))
    assert found["proposal"] == "roll_back"
    assert not checks(found)["failure"]


@pytest.mark.slow
def test_a_sample_ratio_mismatch_blocks_the_release(tmp_path: Path) -> None:
    found = read(written(tmp_path, experiment(4_000, candidate=0.8, share=0.45)))
    assert (found["proposal"], found["grade"]) == ("pause", "blocked")


@pytest.mark.slow
def test_a_readout_with_too_few_units_estimates_when_there_are_enough(tmp_path: Path) -> None:
    found = read(written(tmp_path, experiment(1_000, control=0.4, candidate=0.8)), days=10)
    assert found["proposal"] == "continue"
    assert found["metrics"][0]["verdict"] == "too_few"
    assert found["needed"]["minimum"] == 1_000
    assert found["needed"]["ready_at"][:10] in {f"2026-06-{day}" for day in range(27, 31)}


@pytest.mark.slow
def test_a_harmed_segment_is_named(tmp_path: Path) -> None:
    units = [
        replace(unit, resolved=False) if unit.variation == "candidate" and unit.plan == "enterprise" else unit
        for unit in experiment(4_000, candidate=0.9)
    ]
    found = read(written(tmp_path, units))
    assert {row["value"]: row["verdict"] for row in found["segments"]} == {"team": "better", "enterprise": "worse"}


@pytest.mark.slow
def test_three_variations_are_each_compared_with_control(tmp_path: Path) -> None:
    flag = FLAG.replace("candidate: {modelRoute: b}", "candidate: {modelRoute: b}\n    other: {modelRoute: a}")
    found = read(written(tmp_path, experiment(4_000, control=0.5, candidate=0.7), flag))
    assert found["proposals"] == {"candidate": "expand"}, "one without a share of the traffic takes no part"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "units", "message"),
    [
        (FLAG.split("experiment:")[0], 10, "The flag file has no metrics"),
        (FLAG.replace("control", "baseline"), 0, "Name the variation that the others are compared with"),
        (FLAG, 0, "No exposures have come yet"),
        (FLAG.replace("2026-06-0", "2026-09-0"), 0, "The experiment begins on 1 September 2026"),
        (
            f"{FLAG}".replace("  allocation", "    - {state: cleanup, from: 2026-06-09T00:00:00Z}\n  allocation"),
            0,
            "The test is over",
        ),
    ],
)
def test_a_readout_without_data_is_one_sentence(tmp_path: Path, flag: str, units: int, message: str) -> None:
    lake = written(tmp_path, experiment(units), flag)
    found = read(lake)
    assert found["proposal"] is None
    assert found["missing"].startswith(message)


def test_the_error_for_an_unknown_flag_lists_the_known_flags(tmp_path: Path) -> None:
    lake = written(tmp_path, experiment(10))
    with pytest.raises(UnknownFlag, match="the lake has no flag typo; it has: answers"):
        observe(lake, "typo", BEGIN)


def test_generated_units_have_the_planted_events() -> None:
    unit = Unit("u", "candidate", 1.0, resolved=None, fell_back=True)
    assert b'"modelRoute": "a"' in unit.exposure()
    assert [*unit.outcomes()] == []
