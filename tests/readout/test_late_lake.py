"""A lake that began after its test says so. A new lake on old topics is healthy."""

import pytest

from contracts.times import to_microseconds
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.readout.releases import Play, at, said, status

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.mark.parametrize(
    ("deleted", "created", "first_traffic", "is_late"),
    [
        pytest.param(500, 14, 7, True, id="half of the test was deleted"),
        pytest.param(500, None, 0.7, True, id="a lake of an earlier version lacks 30 units"),
        pytest.param(500, 14, 0.3, False, id="only earlier records were deleted"),
        pytest.param(500, -1, 7, False, id="a new lake on old topics, and a late deploy"),
        pytest.param(500, 6.99, 7, False, id="a late deploy, just after the first worker"),
        pytest.param(500, 7.04, 7, True, id="the topics kept less than a fact window"),
        pytest.param(0, 14, 7, False, id="a late deploy on whole topics"),
    ],
)
def test_a_lake_is_late_only_if_kafka_may_have_deleted_units(tmp_path, deleted, created, first_traffic, is_late):
    open_lake(LocalStorage(tmp_path), lambda: "lake", created and to_microseconds(at(created)))
    play = Play(tmp_path, guardrailMetrics=[])
    play.lab.first_offset = deleted
    for topic in play.lab.logs:
        play.lab.publish(topic, *[None] * deleted)
    play.traffic(first_traffic, first_traffic + 7, 300, base=0.4, gain=0.5)

    result = play.read()
    assert result.next_step == "expand", said(result)
    assert ("The lake began after the test" in said(result)) == is_late
    assert ("no record is missing" in str(result.proofs)) != is_late
    assert (status(result, "evidence") == "shown") != is_late
