"""Fixes, migrations and small features pass without a reason, harm does not, and every stage ends."""

import json
from contextlib import ExitStack
from datetime import timedelta

import pytest

from contracts.durations import DAY, HOUR
from contracts.times import format_time
from readout.decide.explain import explanation
from readout.show.release_words import summary
from responder.release.next_file import NextRelease, next_flag_file
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Rehearsal, ScriptedRehearsal

pytestmark = pytest.mark.slow

AUTOMATIC = "automatic: [canary, ab, expand, stop]"


@pytest.fixture
def begin(tmp_path):
    with ExitStack() as stack:

        def begin(plan, *edits, kind=Rehearsal):
            flag = stack.enter_context(FLAGS["flagd"](tmp_path, lambda: 0))
            release = kind(tmp_path, flag, "canary: 20%")
            release.edit("goal: increase}", "goal: increase, margin: 0.1}")
            release.edit("20%}", f"20%, {plan}}}")
            for edit in edits:
                release.edit(*edit)
            release.respond(2)
            return release

        yield begin


def solves(candidate):
    return lambda variation, _: candidate if variation == "candidate" else 0.7


def begin_test(begin, plan, *edits):
    release = begin(f"{plan}, {AUTOMATIC}", *edits)
    release.serve(1, 200, solves(0.7))
    release.respond(1)
    release.advance(why="The test is about the next stage")
    release.respond(2)
    return release


def words(release):
    return f"{explanation.headline(release.readout())}. {explanation.summary(release.readout())}"


def last_step(release):
    release.respond()
    return release.steps[-1][0]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("goal", "rate", "step", "text"),
    [
        ("as_good", 0.7, "expand", "As good on solved ("),
        ("better", 0.7, "ab", "not shown to be better"),
        ("as_good", 0.45, "stop", "Worse on solved"),
    ],
)
def test_as_good_is_enough_only_as_the_goal(begin, goal, rate, step, text):
    release = begin_test(begin, f"test: 14d, goal: {goal}")
    release.serve(48, 2500, solves(rate))
    assert text in words(release)
    assert last_step(release) == step


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("at_deadline", "rate", "step"),
    [("keep_control", 0.7, "stop"), ("expand", 0.7, "expand"), ("expand", 0.55, "stop")],
)
def test_a_short_test_ends_on_time_and_may_pass_unproven(begin, at_deadline, rate, step):
    release = begin_test(begin, f"test: 6h, goal: as_good, atDeadline: {at_deadline}", ("margin: 0.1", "margin: 0.06"))
    release.serve(5, 250, solves(rate))
    progress = release.readout().release
    assert progress.deadline == release.desk.read().step_log.steps[-1].since + timedelta(hours=6)
    assert "Ends" in dict(summary("flag", progress))
    assert release.readout().next_step == "continue"

    release.serve(3, 60, solves(rate))
    assert ("unproven" in words(release)) == (step == "expand")
    assert last_step(release) == step


@pytest.mark.nightly
def test_a_migration_that_has_all_users_stands_when_its_test_is_judged_anew(begin):
    release = begin_test(begin, "test: 6h, goal: as_good, atDeadline: expand", ("margin: 0.1", "margin: 0.06"))
    release.serve(5, 250, solves(0.7))
    release.serve(3, 60, solves(0.7))
    assert last_step(release) == "expand"
    release.edit("margin: 0.06", "margin: 0.001")
    release.edit("  primaryMetric", "  minimumUnits: 5000\n  primaryMetric")
    release.serve(1, 60, solves(0.7))
    assert (release.readout().next_step, release.readout().proposal) == ("make_default", "expand")


@pytest.mark.nightly
def test_a_test_with_too_few_units_asks_at_its_deadline(begin):
    release = begin_test(begin, "test: 6h", ("  primaryMetric", "  minimumUnits: 5000\n  primaryMetric"))
    release.serve(8, 600, solves(0.95))
    assert words(release).startswith("Your choice")
    assert last_step(release) == "ab"
    assert "evidence release" in str(release.inbox[-1])

    release.advance(to="expand", why="The provider shuts the old model down")
    release.respond()
    release.serve(1, 60, solves(0.95))
    assert (release.steps[-1][0], release.readout().next_step) == ("expand", None)


@pytest.mark.nightly
@pytest.mark.parametrize(("fewer_visits", "step"), [("harmful", "pause"), ("intended", "expand")])
def test_a_winner_whose_users_stay_away_is_paused(begin, fewer_visits, step):
    release = begin_test(begin, "test: 14d", ("  primaryMetric", f"  fewerVisits: {fewer_visits}\n  primaryMetric"))
    release.serve(25, 800, solves(0.9))
    release.users -= 800
    release.serve(25, 800, solves(0.9), comes=lambda variation: variation == "control" or release.users % 5 > 0)
    assert release.readout().next_step == step
    assert ("fewer days" in words(release)) == (step == "pause")


@pytest.mark.nightly
@pytest.mark.parametrize(("users_a_day", "step"), [(60, "start_test"), (15, "continue")])
def test_a_small_canary_passes_after_three_days(begin, users_a_day, step):
    release = begin(f"test: 14d, {AUTOMATIC}")
    release.serve(48, 2 * users_a_day, solves(0.7))
    assert "after 3 days, 20 are enough" in words(release)
    release.serve(25, users_a_day, solves(0.7))
    assert release.readout().next_step == step


def test_a_canary_that_never_passes_asks_once(begin):
    release = begin(f"test: 14d, {AUTOMATIC}", kind=ScriptedRehearsal)
    release.now += 7 * DAY - HOUR
    release.respond()
    release.inbox.clear()
    release.now += HOUR
    release.respond(5)
    (notice,) = release.inbox
    assert "has not passed" in str(notice)


@pytest.mark.nightly
@pytest.mark.parametrize("outcomes", ["measured", "never published", "no metrics"])
def test_a_plan_without_a_test_goes_from_the_canary_to_all_users(begin, outcomes):
    release = begin(f"canaryTime: 2h, {AUTOMATIC}")
    text = release.file.read_text()
    if outcomes == "no metrics":
        release.edit(text[text.index("  metrics:") :], "")
    elif outcomes == "never published":
        release.edit("event: done", "event: rated")
    release.serve(1, 600, solves(0.7))
    assert last_step(release) == "canary"
    release.serve(2, 300, solves(0.7))
    assert "The plan has no A/B test" in words(release)
    assert last_step(release) == "expand"
    assert len(release.flag.served()) == 400


@pytest.mark.nightly
def test_the_failures_of_the_last_candidate_do_not_hold_back_its_fix(begin):
    release = begin(f"test: 14d, {AUTOMATIC}")
    release.serve(1, 200)
    release.raise_signal()
    release.respond(1)
    for user in range(10):  # an SDK takes some seconds to see the rollback
        event = {"event": "answer", "flagKey": release.flag.key, "unitId": str(user), "variation": "candidate"}
        event |= {"assignmentUnit": "user", "failed": True, "timestamp": format_time(release.now + 1_000_000)}
        release.publish("exposures", json.dumps(event).encode())
    release.serve(0.1, 200)
    release.respond()

    fix = next_flag_file(release.desk.read(), NextRelease({"modelRoute": "fixed"}))
    release.edit(release.file.read_text(), fix.text)
    release.flag.add_variation("v3")
    release.respond()
    assert release.steps == [("canary", "applied")]
    assert "Rolled back" not in words(release)
