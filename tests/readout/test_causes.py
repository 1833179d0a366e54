"""Every cause of an objection is used."""

import re

from readout.decide.objections import Cause
from tests.support import ROOT


def test_a_search_finds_where_each_cause_is_raised():
    code = "".join(file.read_text() for file in (ROOT / "readout").rglob("*.py"))
    assert {*re.findall(r"\bCause\.([A-Z_]+)", code)} == {cause.name for cause in Cause}
