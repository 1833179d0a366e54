"""The table "Right now" covers the time since the last change of the split or of a harm."""

import re
from datetime import UTC, datetime, timedelta

import msgspec
import numpy as np
import pytest

from contracts.durations import SECOND
from contracts.times import to_microseconds
from readout.live_result import ActivityStep, RecentActivity, RequestSummary
from readout.observe.live.activity import ActivityReader
from readout.observe.live.changes import last_change
from readout.show.web.right_now import right_now_section
from tests.support.readout.releases import MINUTE, Play, at, split


def read(play):
    play.work(close=False)
    activity = ActivityReader(play.storage, play.contract()).read(to_microseconds(at(play.now)))
    msgspec.json.encode(activity)
    return activity


def answer(play, since, until, count, *, share=0.5, latency=1_000):
    """Publish requests between two minutes. The candidate is a fifth faster."""
    for day, unit, variation in play.units(since * MINUTE, until * MINUTE, count, split(share)):
        play.expose(day, unit, variation)
        milliseconds = latency * (0.8 if variation == "candidate" else 1)
        play.send("outcomes", day, unit, variation, event="ai_model_call", latencyMs=milliseconds)


def change_of(marks, factor=1):
    return last_change(np.arange(1, len(marks) + 1) * SECOND, np.array(marks, bool), factor)


@pytest.mark.parametrize(("failures", "share"), [(2, 2 / 102), (3, 1)])
def test_a_change_needs_evidence(failures, share):
    assert change_of([0] * 100 + [1] * failures).share == share


@pytest.mark.parametrize(("later_share", "is_change"), [(0.17, False), (0.2, True)])
def test_a_harm_must_double_its_odds(later_share, is_change):
    times = np.repeat([SECOND, 2 * SECOND], 10_000)
    marks = np.concatenate([np.arange(10_000) < 10_000 * share for share in (0.1, later_share)])
    assert bool(last_change(times, marks, 2).time) == is_change


def test_the_last_of_several_changes_counts():
    assert change_of([0] * 500 + [1] * 200 + [0] * 30) == (701 * SECOND, 0)


@pytest.mark.parametrize("share", [0.01, 0.5])
def test_steady_traffic_rarely_seems_to_change(share):
    random = np.random.default_rng(1)
    assert sum(bool(change_of(random.random(1_000) < share).time) for _ in range(300)) <= 2


def test_a_ramp_in_the_flag_service_does_not_make_the_faster_candidate_look_slower(tmp_path):
    play = Play(tmp_path)
    answer(play, 0, 30, 300, share=0.05)
    answer(play, 30, 58, 280, latency=1_500)
    activity = read(play)
    assert [summary.latency_ms for summary in activity.whole_hour.values()] == [1_000, 1_200]
    assert [summary.latency_ms for summary in activity.variations.values()] == [1_500, 1_200]
    assert activity.change == "split"
    assert at(29 * MINUTE) < activity.since < at(32 * MINUTE)


def test_a_new_state_is_a_change_however_few_requests_follow(tmp_path):
    play = Play(tmp_path, states=[("canary", 0), ("ab", 30 * MINUTE)])
    answer(play, 0, 30, 20)
    answer(play, 30, 40, 4)
    activity = read(play)
    assert (activity.since, sum(row.requests for row in activity.variations.values())) == (at(30 * MINUTE), 4)


def test_a_busy_user_does_not_change_the_split(tmp_path):
    play = Play(tmp_path)
    answer(play, 0, 30, 100)
    for number in range(100):
        play.expose((30 + number / 10) * MINUTE, "busy", "candidate")
    assert read(play).since is None


def test_a_sudden_slowdown_is_shown_as_it_is(tmp_path):
    play = Play(tmp_path)
    answer(play, 0, 50, 300)
    answer(play, 50, 53, 20, latency=5_000)
    assert [summary.latency_ms for summary in read(play).variations.values()] == [5_000, 4_000]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("ending", "units", "is_outage"), [("failed", 10, True), ("failed", 2, True), ("cancelled", 10, False)]
)
def test_a_minute_without_answers_is_shown_as_it_is_until_it_ends(tmp_path, ending, units, is_outage):
    play = Play(tmp_path)
    answer(play, 0, 50, 300)
    for number in range(10):
        play.expose((51 + number / 10) * MINUTE, f"failed {number % units}", "candidate", **{ending: True})
    activity = read(play)
    present = activity.variations["candidate"]
    assert (present.requests, present.unanswered, activity.change) == (10, 10, "harm")
    assert [*activity.outages] == ["candidate"] * is_outage

    answer(play, 53, 58, 80)
    activity = read(play)
    assert (activity.variations["candidate"].unanswered, activity.outages) == (0, {})


@pytest.mark.parametrize(("failed", "is_outage"), [(10, False), (11, True)])
def test_an_outage_needs_most_requests(tmp_path, failed, is_outage):
    play = Play(tmp_path)
    for number in range(20):
        play.expose(MINUTE, f"u{number}", "candidate", failed=number < failed)
    assert bool(read(play).outages) == is_outage


@pytest.mark.parametrize(("failed", "is_outage"), [(4, False), (5, True)])
def test_an_outage_needs_five_requests(tmp_path, failed, is_outage):
    play = Play(tmp_path)
    for number in range(failed):
        play.expose(number * MINUTE, f"u{number}", "candidate", failed=True)
    assert bool(read(play).outages) == is_outage


@pytest.mark.parametrize(("failing_units", "segments"), [(1, []), (60, ["testers"])], ids=["a bot", "excluded testers"])
def test_an_outage_needs_most_of_the_eligible_units(tmp_path, failing_units, segments):
    play = Play(tmp_path, exclusions=["testers"])
    for number in range(60):
        play.expose(MINUTE, f"failing {number % failing_units}", "candidate", failed=True, segments=segments)
    for number in range(5):
        play.expose(MINUTE, f"u{number}", "candidate")
    assert read(play).outages == {}


def test_a_variation_that_was_switched_off_has_no_outage(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 10 * MINUTE, 100):
        play.expose(day, unit, variation, failed=variation == "candidate")
    answer(play, 10, 20, 100, share=0)
    activity = read(play)
    assert (activity.outages, activity.variations["candidate"].requests) == ({}, 0)


@pytest.mark.parametrize(
    ("minutes", "control", "candidate", "step"),
    [
        pytest.param(10, 100, 100, 60, id="ten a minute"),
        pytest.param(10, 100, 90, 120, id="nine a minute"),
        pytest.param(10, 100, 9, 60, id="stray requests"),
        pytest.param(10, 100, 10, 120, id="at least four steps"),
        pytest.param(60, 60, 60, 600, id="one a minute"),
        pytest.param(60, 5, 5, 900, id="hardly any"),
    ],
)
def test_the_step_of_the_charts_follows_the_traffic(tmp_path, minutes, control, candidate, step):
    play = Play(tmp_path)
    for variation, count in {"control": control, "candidate": candidate}.items():
        for number in range(count):
            play.expose((number + 0.5) / count * minutes * MINUTE, f"{variation}{number}", variation)
    play.work(close=False)
    activity = ActivityReader(play.storage, play.contract()).read(to_microseconds(at(minutes * MINUTE)) - SECOND)

    assert (activity.step, activity.chart_step) == (60, step)
    charted = [summary.requests for row in activity.chart_steps for summary in row.variations.values()]
    assert sum(charted) == control + candidate


@pytest.mark.parametrize(("lake_minutes", "shaded"), [(9, [10.0]), (10, [])])
def test_the_quiet_after_a_rollback_is_not_incomplete(lake_minutes, shaded):
    start = datetime(2026, 6, 8, tzinfo=UTC)
    busy = {"candidate": RequestSummary(60, 0, 0, None, None)}
    steps = [ActivityStep(start + timedelta(minutes=minute), busy if minute < 3 else {}) for minute in range(10)]
    activity = RecentActivity(
        steps=steps,
        variations=busy,
        last_request=start + timedelta(minutes=3),
        complete_through=start + timedelta(minutes=lake_minutes),
    )
    html = right_now_section(activity, start + timedelta(minutes=10), ["candidate"])
    assert [*map(float, re.findall(r'class="incomplete"[^>]* width="([\d.]+)"', html))] == shaded
