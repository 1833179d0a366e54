"""The manual has every threshold with its value, and every cause is used."""

import re
from datetime import timedelta

import pytest

from contracts.metrics.traits import NEARLY_ALL_SHARE
from readout import thresholds
from readout.decide.objections import Cause
from tests.support import ROOT


def as_number(text):
    if text.endswith(" hours"):
        return timedelta(hours=float(text.removesuffix(" hours")))
    return pytest.approx(float(text.rstrip("%")) / (100 if text.endswith("%") else 1))


def test_every_threshold_is_documented():
    rows = re.findall(r"^\| `([A-Z_]+)` \| (.+?) \|", (ROOT / "docs" / "readout-details.md").read_text(), re.MULTILINE)
    own = {name: value for name, value in vars(thresholds).items() if name.isupper()}
    assert own | {"NEARLY_ALL_SHARE": NEARLY_ALL_SHARE} == {name: as_number(text) for name, text in rows}


def test_a_search_finds_where_each_cause_is_raised():
    code = "".join(file.read_text() for file in (ROOT / "readout").rglob("*.py"))
    assert {*re.findall(r"\bCause\.([A-Z_]+)", code)} == {cause.name for cause in Cause}
