"""The smallest demo runs from the embedded broker to the readout. test_demo.py runs the whole demo."""

import re
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from contracts.flags import load_contract
from operations.demo.demo import EXAMPLE, contract_for, run_demo
from tests.support.pages import Terminal


def test_every_record_of_a_small_demo_has_the_fate_that_was_planted(tmp_path: Path) -> None:
    output = Terminal(tmp_path, {}).type("evidence demo --events 2000")
    assert "✓ All records were handled as expected" in output.splitlines()
    assert "HTML report: " in output
    assert len(output.splitlines()) <= 50

    account = output.partition("✓")[0].replace(",", "")
    published, *by_fate = map(int, re.findall(r"(?:published|\n) +(\d+) ", account))
    assert published == sum(by_fate)
    flags = re.findall(r"^ +conv_.* (\S+)$", output, re.MULTILINE)
    assert flags == ["(clean)", "variation_mismatch", "fallback_contaminated"]
    assert "selection bias" in (tmp_path / "build/demo/checks.txt").read_text()


def test_the_demo_does_not_overwrite_an_existing_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Exception, match="name a new directory"):
        run_demo(tmp_path)
    assert capsys.readouterr().out == ""
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("today", [date(2026, 2, 28), date(2028, 2, 29), date(2031, 12, 31)], ids=str)
def test_the_ab_test_of_the_contract_is_running_today(today: date) -> None:
    contract = load_contract(contract_for(EXAMPLE.read_text(), today), "flag.yaml")
    noon = int(datetime(today.year, today.month, today.day, 12, tzinfo=UTC).timestamp()) * 1_000_000
    three_days = 72 * 3_600_000_000
    begun = [state for state, since in contract.states if since <= noon - three_days]
    assert begun[-1] == "ab"
    assert dict(contract.states)["decision"] > noon


def test_the_contract_of_the_demo_differs_from_the_example_in_dates_only() -> None:
    example = EXAMPLE.read_text()
    moved = contract_for(example, date(2030, 1, 1))
    assert contract_for(moved, date(2026, 6, 9)) == example
