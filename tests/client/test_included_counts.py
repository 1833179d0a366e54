"""Each client is a package of its own, so both list the usage fields that need no price."""

import re

from evidence_client.fees import _INCLUDED_COUNTS
from tests.support import ROOT


def test_both_clients_know_the_same_counts():
    source = (ROOT / "client-ts/src/fees.ts").read_text()
    [names] = re.findall(r"INCLUDED_COUNTS = new Set\(\s*`([^`]+)`", source)
    assert set(names.split()) == _INCLUDED_COUNTS
