"""The joint watermark of the three topics. Times are in seconds here, in microseconds in the code."""

import pytest

from pipeline.join.watermark import END_TTL, JointWatermark

S = 1_000_000
TOPICS = ("exposures", "outcomes", "guardrails")


def watermark(*, bound: int = 60, idle: int = 300, restored: int | None = None) -> JointWatermark:
    return JointWatermark(
        TOPICS,
        out_of_orderness=bound * S,
        idle_timeout=idle * S,
        watermark=None if restored is None else restored * S,
    )


def all_at_end(mark: JointWatermark, now: int) -> None:
    for topic in TOPICS:
        mark.mark_at_end(topic, now * S)


def advanced(mark: JointWatermark, now: int) -> int | None:
    reached = mark.advance(now * S)
    return None if reached is None else reached // S


def test_watermark_is_unknown_before_the_first_event() -> None:
    mark = watermark()
    all_at_end(mark, 0)
    assert advanced(mark, 1) is None


def test_watermark_is_the_minimum_over_lagging_topics() -> None:
    mark = watermark(bound=0)
    for topic, time in zip(TOPICS, (300, 100, 200), strict=True):
        mark.observe(topic, time * S)
    assert advanced(mark, 1) == 100


def test_watermark_lags_by_the_out_of_orderness() -> None:
    mark = watermark(bound=60)
    for topic in TOPICS:
        mark.observe(topic, 100 * S)
    assert advanced(mark, 1) == 40


def test_a_fully_read_topic_does_not_delay_the_watermark() -> None:
    mark = watermark(bound=0)
    mark.observe("exposures", 500 * S)
    mark.mark_at_end("outcomes", 0)
    mark.mark_at_end("guardrails", 0)
    assert advanced(mark, 1) == 500


def test_watermark_is_the_maximum_when_all_topics_are_fully_read() -> None:
    mark = watermark(bound=0)
    for topic, time in zip(TOPICS, (300, 100, 200), strict=True):
        mark.observe(topic, time * S)
    all_at_end(mark, 0)
    assert advanced(mark, 1) == 300


def test_watermark_does_not_reverse() -> None:
    mark = watermark(bound=0)
    for topic in TOPICS:
        mark.observe(topic, 500 * S)
    assert advanced(mark, 1) == 500
    mark.observe("exposures", 100 * S)
    assert advanced(mark, 2) == 500


def test_the_watermark_waits_for_a_topic_that_was_not_fetched_yet() -> None:
    """After a restart, two topics have been read, the third has not."""
    mark = watermark(bound=0, restored=50)
    mark.observe("exposures", 500 * S)
    mark.observe("outcomes", 500 * S)
    assert advanced(mark, 1) == 50


@pytest.mark.parametrize("silent", TOPICS)
def test_the_watermark_waits_indefinitely_for_an_unreachable_topic(silent: str) -> None:
    """The broker of one topic is unreachable for 30 h while the others are read."""
    mark = watermark(bound=0)
    for topic in TOPICS:
        mark.observe(topic, 0)
    all_at_end(mark, 0)
    assert advanced(mark, 1) == 0
    for hour in range(1, 31):
        for topic in TOPICS:
            if topic != silent:
                mark.observe(topic, hour * 3600 * S)
                mark.mark_at_end(topic, hour * 3600 * S)
        assert advanced(mark, hour * 3600) == 0


def test_the_report_that_a_topic_is_at_its_end_expires() -> None:
    mark = watermark(bound=0)
    mark.observe("exposures", 500 * S)
    all_at_end(mark, 0)
    mark.observe("exposures", 600 * S)
    assert advanced(mark, END_TTL // S) == 600
    mark.observe("exposures", 700 * S)
    assert advanced(mark, END_TTL // S + 1) == 600


def test_the_watermark_does_not_move_during_an_outage_of_all_topics() -> None:
    mark = watermark(bound=0, idle=5)
    mark.observe("exposures", 500 * S)
    all_at_end(mark, 0)
    assert advanced(mark, 0) == 500
    assert advanced(mark, 86_400) == 500


def test_the_watermark_follows_the_clock_once_topics_are_idle() -> None:
    mark = watermark(bound=0, idle=300)
    mark.observe("exposures", 1000 * S)
    reached = []
    for now in range(0, 601, 5):
        all_at_end(mark, now)
        reached.append(advanced(mark, now))
    assert reached[0] == 1000
    assert reached[300 // 5] == 1000
    assert reached[400 // 5] == 1100
    assert reached[600 // 5] == 1300


def test_a_new_event_stops_the_watermark_from_following_the_clock() -> None:
    mark = watermark(bound=0, idle=10)
    mark.observe("exposures", 1000 * S)
    for now in range(0, 21, 5):
        all_at_end(mark, now)
        advanced(mark, now)
    assert advanced(mark, 20) == 1010
    mark.observe("exposures", 1005 * S)
    for now in range(21, 30):
        all_at_end(mark, now)
        assert advanced(mark, now) == 1010


def test_invalid_records_do_not_move_the_watermark() -> None:
    """Misplaced and invalid records show that a topic is active, but have no event time that counts."""
    mark = watermark(bound=0)
    for topic in TOPICS:
        mark.observe(topic, 100 * S)
    mark.observe("exposures", None)
    assert advanced(mark, 1) == 100


def test_the_watermark_is_never_ahead_of_a_slow_backfill() -> None:
    """Hours pass between the records of the backfill; the watermark follows the records, not the clock."""
    mark = watermark(bound=0, idle=86_400)
    for hour in range(50):
        for topic in TOPICS:
            mark.observe(topic, hour * S)
        all_at_end(mark, hour * 3600)
        assert advanced(mark, hour * 3600) == hour


@pytest.mark.parametrize(("idle_s", "counted_s"), [(7200, 0), (5 * 86_400, 0), (5 * 86_400 + 7200, 7200)])
def test_idle_time_before_a_restart_counts_beyond_five_days(idle_s: int, counted_s: int) -> None:
    mark = watermark(bound=0, restored=1000)
    mark.resume_idle(1000 * S, idle_from=-idle_s * S)
    assert advanced(mark, 0) == 1000, "the topics are not known to be unchanged yet"
    all_at_end(mark, 0)
    assert advanced(mark, 0) == 1000 + counted_s
    assert mark.idle_in(0) == -idle_s * S


def test_a_record_since_the_last_checkpoint_ends_the_idle_time() -> None:
    """A backfill was paused for a week, and has continued while no worker ran."""
    mark = watermark(bound=0, idle=300, restored=1000)
    mark.resume_idle(1000 * S, idle_from=-7 * 86_400 * S)
    mark.observe("outcomes", 1010 * S)
    all_at_end(mark, 1)
    assert advanced(mark, 1) == 1010
    assert mark.idle_in(1 * S) == 300 * S


def test_a_worker_that_stops_before_its_first_fetch_keeps_the_idle_time() -> None:
    mark = watermark(restored=1000)
    mark.resume_idle(1000 * S, idle_from=-7200 * S)
    assert mark.idle_in(0) == -7200 * S


def test_a_restart_finds_the_watermark_of_topics_whose_end_the_last_worker_never_saw() -> None:
    mark = watermark(bound=60, restored=None)
    mark.resume_idle(1000 * S, idle_from=300 * S)
    all_at_end(mark, 0)
    assert advanced(mark, 0) == 940
