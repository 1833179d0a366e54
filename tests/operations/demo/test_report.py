"""The demo's report shows each count that differs from the planted count."""

from collections import Counter
from pathlib import Path

import pytest

from operations.demo.demo import DemoReport, render
from operations.demo.planted import PlantedCounts

PLANTED = PlantedCounts(
    facts=Counter({("control", "facts"): 10, ("candidate", "facts"): 10}), records=Counter({("joined", "exposure"): 20})
)


@pytest.mark.parametrize(
    ("found", "last"),
    [
        pytest.param(20, "✓ All records were handled as expected", id="as planted"),
        pytest.param(19, "✗ Some counts are not as expected", id="a record lost"),
    ],
)
def test_the_report_ends_with_the_verdict(capsys: pytest.CaptureFixture[str], found: int, last: str) -> None:
    shares = {"control": (0.65, 0.65), "candidate": (0.62, 0.68)}
    report = DemoReport(PLANTED, PlantedCounts(PLANTED.facts, Counter({("joined", "exposure"): found})), shares)
    render(report, Path("lake"))
    assert capsys.readouterr().out.splitlines()[-1] == last


def test_an_unexpected_record_is_reported_as_a_mismatch() -> None:
    found = PLANTED.records + Counter({("open", "exposure"): 1})
    report = DemoReport(PLANTED, PlantedCounts(PLANTED.facts, found), {})
    assert report.mismatches == 1
