"""When a close is due."""

from typing import Any, Final

import pytest

from pipeline.schedule.triggers import (
    CLOSE_STEP_ROWS,
    close_interval,
    close_is_due,
    close_step,
    rows_due,
)
from runtime.settings import Settings
from sinks.committing.manifest import Horizon, Manifest, SegmentRef, TopicState
from tests.support.pipeline.lab import HOUR, NOON

SECOND: Final = 1_000_000


def base(*, segments: int = 1, rows: int = 1_000, closed_through: int | None = None, fresh: bool = False) -> Manifest:
    """Return a manifest whose segments hold `rows` events each, of the ten hours after noon."""
    topic = TopicState(
        name="exposures", topic_id="", partitions=1, first_offset=0, next_offset=9, closed_offset=0 if fresh else 9
    )
    segment = SegmentRef(
        name="s", rows=rows, size=1, crc32=0, min_event_time=NOON, max_event_time=NOON + 10 * HOUR, flags={}, offsets={}
    )
    return Manifest(
        seq=1,
        lake_id="",
        partition=0,
        pipeline_version="",
        group="",
        writer="",
        committed_at=0,
        topics={"exposure": topic},
        closed_through=closed_through,
        segments=(segment,) * segments,
        horizons={"route": Horizon(longest_window=24 * HOUR)},
    )


def is_due(manifest: Manifest, watermark: int | None, **changes: Any) -> bool:
    facts = {"buffered": 0, "waited": 300 * SECOND, "interval": 300 * SECOND, "due_rows": 10_000}
    return close_is_due(manifest, watermark, **(facts | {"lateness": HOUR} | changes))


def test_a_close_is_due_after_the_interval() -> None:
    assert is_due(base(), NOON)
    assert not is_due(base(), NOON, waited=300 * SECOND - 1)


def test_nothing_is_due_before_the_first_event() -> None:
    assert not is_due(base(), None, buffered=1)


@pytest.mark.parametrize(
    ("manifest", "buffered", "due"),
    [
        pytest.param(base(segments=0), 0, False, id="nothing is open"),
        pytest.param(base(segments=0), 1, True, id="something arrived"),
        pytest.param(base(closed_through=NOON), 0, False, id="the watermark has not moved since the last close"),
        pytest.param(base(closed_through=NOON - 1), 0, True, id="the watermark moved"),
        pytest.param(base(closed_through=NOON, fresh=True), 0, True, id="events were read since the last close"),
    ],
)
def test_no_close_is_due_without_events_to_decide(manifest: Manifest, buffered: int, *, due: bool) -> None:
    assert is_due(manifest, NOON, buffered=buffered) is due


@pytest.mark.parametrize(
    ("settings", "open_events", "minutes"),
    [
        ({}, 239_999, 5),
        ({}, 240_000, 6),
        ({}, 1_200_000, 30),
        ({}, 13_000_000, 60),
        ({"close_interval": "5m"}, 13_000_000, 5),
        ({"lake": "s3://bucket/lake"}, 1_200_000, 60),
    ],
)
def test_large_partitions_close_less_often_unless_the_interval_is_set(settings, open_events, minutes) -> None:
    topic = base().topics["exposure"].model_copy(update={"next_offset": open_events})
    manifest = base().model_copy(update={"topics": {"exposure": topic}})
    assert close_interval(Settings(**settings), manifest) == minutes * 60 * SECOND


def test_a_close_of_many_events_goes_in_steps() -> None:
    manifest = base(rows=5 * CLOSE_STEP_ROWS)  # two hours of events make a step
    first_due = NOON + 25 * HOUR
    assert close_step(manifest, first_due + HOUR, HOUR) == first_due + HOUR
    assert close_step(manifest, first_due + 9 * HOUR, HOUR) == pytest.approx(first_due + 2 * HOUR, abs=SECOND)


def test_a_step_advances_although_all_events_have_the_same_time() -> None:
    manifest = base(rows=5 * CLOSE_STEP_ROWS, closed_through=NOON)
    segment = manifest.segments[0].model_copy(update={"max_event_time": NOON})
    step = close_step(manifest.model_copy(update={"segments": (segment,)}), NOON + 99 * HOUR, HOUR)
    assert step == NOON + 25 * HOUR + 1


def test_a_close_is_due_at_once_if_many_rows_are_due() -> None:
    half = NOON + (24 + 1 + 5) * HOUR
    assert is_due(base(rows=20_000), half, waited=SECOND)
    assert not is_due(base(rows=19_000), half, waited=SECOND)


def test_an_early_close_waits_until_half_of_the_open_rows_are_due() -> None:
    assert not is_due(base(rows=200_000), NOON + (24 + 1 + 4) * HOUR, waited=SECOND)
    assert is_due(base(rows=200_000), NOON + (24 + 1 + 5) * HOUR, waited=SECOND)


def test_rows_are_due_when_their_windows_can_close() -> None:
    manifest = base(segments=2, rows=1_000)
    assert rows_due(manifest, NOON + 25 * HOUR, HOUR) == 0
    assert rows_due(manifest, NOON + 30 * HOUR, HOUR) == 1_000
    assert rows_due(manifest, NOON + 99 * HOUR, HOUR) == 2_000


def test_decided_rows_are_not_due_again() -> None:
    manifest = base().model_copy(
        update={"horizons": {"route": Horizon(longest_window=24 * HOUR, decided_through=NOON + 5 * HOUR)}}
    )
    assert rows_due(manifest, NOON + 30 * HOUR, HOUR) == 0
    assert rows_due(manifest, NOON + 35 * HOUR, HOUR) == 500
    assert rows_due(manifest, NOON + 99 * HOUR, HOUR) == 500
