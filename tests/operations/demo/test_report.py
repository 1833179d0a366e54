"""The demo's report shows each count that differs from the planted count."""

from collections import Counter
from pathlib import Path

import pytest

from operations.demo.planted import PlantedCounts
from operations.demo.report import DemoReport
from operations.demo.screen import show_pipeline

PLANTED = PlantedCounts(
    facts=Counter({("control", "facts"): 10, ("candidate", "facts"): 10}), records=Counter({("joined", "exposure"): 20})
)


def shown(actual: PlantedCounts, capsys: pytest.CaptureFixture[str]) -> str:
    show_pipeline(DemoReport(PLANTED, actual, {}), Path("demo"))
    return capsys.readouterr().out


def test_counts_as_planted_are_confirmed(capsys: pytest.CaptureFixture[str]) -> None:
    assert "✓ All records were handled as expected" in shown(PLANTED, capsys).splitlines()


@pytest.mark.parametrize(
    ("facts", "records", "difference"),
    [
        ({}, {("joined", "exposure"): -1}, "joined exposure: found 19, expected 20"),
        ({}, {("joined", "exposure"): -20}, "joined exposure: found 0, expected 20"),
        ({}, {("open", "exposure"): 1}, "open exposure: found 1, expected 0"),
        ({}, {("refused", "internal"): 1}, "refused internal: found 1, expected 0"),
        ({("control", "crossover"): 2}, {}, "control crossover: found 2, expected 0"),
    ],
)
def test_each_difference_is_printed(capsys, facts, records, difference) -> None:
    output = shown(PlantedCounts(PLANTED.facts + Counter(facts), PLANTED.records + Counter(records)), capsys)
    assert f"✗ Some counts are not as expected\n   {difference}\n\n" in output
    assert "✓" not in output
