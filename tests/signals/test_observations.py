"""Rules keep their observations in parts, and join them for each evaluation."""

import pytest

from contracts.wire.columns import EVENT
from signals.unit_values.observations import concatenate
from tests.support.signals.incidents import DETECTORS


@pytest.mark.parametrize("detector", DETECTORS, ids=lambda detector: detector.name)
def test_parts_without_events_keep_their_type(detector):
    parts = [detector.observe_nothing(), detector.observe(EVENT.empty_table())]
    joined = concatenate(parts)
    assert (type(joined), len(joined)) == (type(parts[1]), 0)
