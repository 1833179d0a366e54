"""The manual has every threshold with its value, and every cause has a sentence."""

import re
from datetime import timedelta

import pytest

from readout import thresholds
from readout.decide.objections import CAUSES
from tests.support import ROOT


def as_number(text):
    if text.endswith(" hours"):
        return timedelta(hours=float(text.removesuffix(" hours")))
    return pytest.approx(float(text.rstrip("%")) / (100 if text.endswith("%") else 1))


def test_every_threshold_is_documented():
    rows = re.findall(r"^\| `([A-Z_]+)` \| (.+?) \|", (ROOT / "docs" / "readout-details.md").read_text(), re.MULTILINE)
    assert {name: value for name, value in vars(thresholds).items() if name.isupper()} == {
        name: as_number(text) for name, text in rows
    }


def test_every_cause_that_is_raised_has_a_sentence():
    code = "".join(file.read_text() for file in (ROOT / "readout").rglob("*.py"))
    raised = {*re.findall(r'(?:objection|_reasons_for)\(\s*"(\w+)"', code)}
    assert len(raised) > 30
    assert raised <= CAUSES.keys()
