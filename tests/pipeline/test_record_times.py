"""Record times can be any 64-bit number, because producers set them, some in the wrong unit."""

from typing import Final

import pytest

from contracts.times import MAX_TIME, record_time
from runtime.kafka.fetch import FetchPart
from tests.support.pipeline.lab import NOON, Lab, arrived, exposure, outcome

MICROSECONDS: Final = NOON  # a wrong unit: milliseconds are expected
TIMES: Final = (-(2**63), -1, 0, MICROSECONDS, 10**16, 2**63 - 1)


@pytest.mark.slow_variations
@pytest.mark.parametrize("appended", [0, 1])
@pytest.mark.parametrize("timestamp", TIMES)
def test_a_record_of_any_time_has_one_fate_and_does_not_disturb_others(timestamp: int, appended: int) -> None:
    lab = Lab()
    writer = lab.writer()
    exposures = [
        arrived(0, exposure("unit", 1), timestamp, appended),
        arrived(1, exposure("unit", 2, timestamp=None), timestamp, appended),
        arrived(2, b"no JSON", timestamp, appended),
        arrived(3, None, timestamp, appended),
    ]
    outcomes = [arrived(0, outcome("unit", 3))]
    for topic, records in (("exposures", exposures), ("outcomes", outcomes)):
        end = len(records)
        assert writer.partition.accept(topic, FetchPart(0, end, records, end, at_end=True), lab.now, 0)
    lab.checkpoint(writer, close=True, everything=True)
    without_time = "schema_violation" if timestamp <= 0 else "future_timestamp"
    assert lab.fates() == {
        ("exposures", 0): ["events"],
        ("exposures", 1): [without_time],
        ("exposures", 2): ["not_json"],
        ("exposures", 3): ["tombstone"],
        ("outcomes", 0): ["events"],
    }
    assert [letter.fallback_timestamp for letter in lab.sent] == [record_time(timestamp) // 1000] * 3


def test_record_times_are_clipped_to_the_valid_range() -> None:
    assert list(map(record_time, TIMES)) == [0, 0, 0] + [MAX_TIME // 1000 * 1000] * 3
    assert record_time(NOON // 1000) == NOON
