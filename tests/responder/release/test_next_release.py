"""One flag carries release after release. A name keeps its route, and no rollback goes to a retired route."""

import json
import shutil

import pytest
from msgspec.structs import replace

from contracts.durations import DAY, HOUR
from contracts.flag_files.exclusions import AttributeValue
from contracts.times import format_time
from readout.decide.explain import explanation
from readout.show.release_words import describe_next
from responder.release.approvals import StepNotPossible
from responder.release.next_file import NextRelease, next_flag_file
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import SECOND, ScriptedRehearsal

pytestmark = pytest.mark.slow

PLAN = "canary: 20%, test: 14d, automatic: [canary, ab, expand, finish]"


@pytest.fixture
def release(tmp_path, request):
    with FLAGS[getattr(request, "param", "flagd")](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, PLAN)
        release.respond()
        yield release


def go(release, *advice):
    for next_step in advice:
        release.says(next_step)
        release.respond()


def win(release):
    go(release, "start_test", "expand", "continue")


def finish(release):
    release.now += 7 * DAY
    release.respond()
    assert release.steps[-1] == ("finish", "verified")


def begin_next(release, model, name):
    """Return the users of the next canary."""
    file = next_flag_file(release.desk.read(), NextRelease({"modelRoute": model}))
    release.edit(release.file.read_text(), file.text)
    release.respond(1)
    release.flag.add_variation(name)
    release.respond()
    assert release.steps == [("canary", "verified")]
    return release.flag.served(variation=name)


def declare_fallback(release, model="cheap"):
    release.edit("candidate: new}", f"candidate: new, fallback: {model}}}\n  rollback: {{defaultVariation: fallback}}")


def next_text(release):
    return next_flag_file(release.desk.read(), NextRelease({"modelRoute": "newer"})).text


def variations(release):
    assign = release.flag.sdk()
    return {assign(f"user {user}", {}) for user in range(100)}


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_four_releases_follow_each_other(release):
    first_canary = release.flag.served()
    win(release)
    second_canary = begin_next(release, "fixed", "v3")  # without waiting for `finish`
    assert variations(release) == {"candidate", "v3"}
    assert release.inbox[-1].lines[0] == "The flag serves v3 for 20% of users."
    assert release.flag.default() in {"candidate", None}
    win(release)
    finish(release)
    assert release.flag.default() in {"v3", None}

    third_canary = begin_next(release, "broken", "v4")
    signal = release.raise_signal(variation="v4")
    release.respond(1)
    release.end_signal(signal)
    release.respond(2)
    assert variations(release) == {"v3"}

    fourth_canary = begin_next(release, "migrated", "v5")
    win(release)
    finish(release)
    result = release.readout()
    assert (explanation.headline(result), result.next_step) == ("Finished: v5 was released", None)
    assert [past.result for past in result.release.releases] == ["released", "released", "stopped", "released"]

    release.raise_signal(variation="v5")
    release.respond(1)
    assert (variations(release), release.inbox.titles[-1]) == ({"v5"}, "Action needed")
    assert explanation.headline(release.readout()) == "Finished, but a rule has fired since"
    assert release.readout().decision.stop == "Change the flag by hand: v3 is retired"
    if release.flag.name != "featbit":  # it has no seed
        for earlier, later in ((first_canary, second_canary), (third_canary, fourth_canary)):
            assert len(earlier & later) < len(later) / 2


def test_finish_is_automatic_after_a_week_without_harm(release):
    win(release)
    release.now += 7 * DAY - 2 * HOUR
    release.respond()
    go(release, "pause")
    assert release.steps[-1] == ("expand", "verified")
    go(release, "continue")
    assert release.steps[-1] == ("finish", "verified")
    assert release.desk.read().contract().state_at(release.now) == "cleanup"
    assert "you can remove it" in release.inbox[-1].lines[0]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "edit", [("candidate: new", "candidate: newer"), ("key: test", "key: earlier"), ("control: old", "control: older")]
)
def test_no_edit_and_no_command_sends_users_to_the_retired_route(release, edit):
    win(release)
    finish(release)
    release.edit(*edit)
    with pytest.raises(StepNotPossible, match="control is retired"):
        release.stop()
    release.raise_signal()
    release.respond()
    assert variations(release) == {"candidate"}


def test_an_emergency_route_works_after_the_finish(release):
    declare_fallback(release)
    release.flag.add_variation("fallback")
    win(release)
    finish(release)
    release.raise_signal()
    release.respond()
    assert variations(release) == {"fallback"}
    release.advance(to="expand", why="the provider is back")
    release.respond()
    assert (variations(release), release.readout().release.is_finished) == ({"candidate"}, True)


@pytest.mark.parametrize("stage", ["canary", "expand"])
def test_a_rollback_to_a_failing_route_is_reported_and_undone_with_a_reason(release, stage):
    if stage == "expand":
        win(release)
    before = release.flag.served()
    release.raise_signal()
    release.respond(1)
    for user in range(5):
        assert "Requests fail after the rollback" not in release.inbox.titles
        release.now += SECOND
        event = {"event": "answer", "flagKey": release.flag.key, "unitId": str(user), "variation": "control"}
        event |= {"assignmentUnit": "user", "failed": True, "timestamp": format_time(release.now)}
        release.publish("exposures", json.dumps(event).encode())
        release.respond(1)
    [alarm] = (notification for notification in release.inbox if notification.title.startswith("Requests fail"))
    assert f"advance --to {stage} --why" in alarm.lines[1]

    release.advance(to=stage, why="the old model is gone")  # the signal is open, and the lake is behind
    release.respond()
    assert release.flag.served() == before


def test_a_new_seed_keeps_users_without_a_key_on_control(release):
    win(release)
    begin_next(release, "newer", "v3")
    win(release)
    assert release.flag.sdk()(None, {}) == "candidate"


def test_a_reverted_release_can_be_stopped_and_its_predecessor_stays_retired(release):
    win(release)
    finish(release)
    first = release.file.read_text()
    begin_next(release, "newer", "v3")
    release.edit(release.file.read_text(), first)
    go(release, "start_test")
    assert (release.steps, release.inbox.titles[-1]) == ([("canary", "verified")], "Plan withdrawn")

    release.stop()
    release.respond()
    assert (variations(release), release.desk.read().file.text) == ({"candidate"}, first)
    release.raise_signal()
    release.respond()
    assert variations(release) == {"candidate"}


def test_a_restore_does_not_turn_a_stop_against_the_last_winner(release, tmp_path):
    win(release)
    shutil.copytree(release.settings.lake, tmp_path / "backup")
    begin_next(release, "newer", "v3")
    release.stop()
    release.respond()
    shutil.rmtree(release.settings.lake)
    shutil.copytree(tmp_path / "backup", release.settings.lake)
    release.respond()
    assert variations(release) == {"candidate"}


def test_a_winner_that_was_stopped_meanwhile_does_not_return_as_control(release):
    declare_fallback(release)
    release.flag.add_variation("fallback")
    win(release)
    text = next_text(release)
    release.stop()
    release.respond()
    release.edit(release.file.read_text(), text)
    release.flag.add_variation("v3")
    release.respond()
    assert variations(release) == {"fallback"}
    assert "candidate was rolled back" in release.readout().release.next.waits_for


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
@pytest.mark.parametrize("event", ["telemetry is missing", "the flag lacks the fallback", "the next is cancelled"])
def test_the_winner_stays_when_a_rollback_has_nothing_to_do_or_to_serve(release, event):
    win(release)
    finish(release)
    if event == "telemetry is missing":
        release.raise_signal(variation=None)
    elif event == "the flag lacks the fallback":
        declare_fallback(release)
        release.raise_signal()
    else:
        release.edit(release.file.read_text(), next_text(release))
        release.stop()
    release.respond()
    assert variations(release) == {"candidate"}


@pytest.mark.nightly
def test_the_cleanup_keeps_the_routes_of_the_fallback_and_of_excluded_segments(release):
    declare_fallback(release, "new")
    release.exclude(AttributeValue("plan", "enterprise"))
    release.respond()
    win(release)
    begin_next(release, "newer", "v3")
    win(release)
    finish(release)
    assert release.flag.sdk()("ada", {"plan": "enterprise"}) == "control"
    assert (
        release.readout().release.cleanup
        == release.inbox[-1].lines[0]
        == (
            "v3 (newer) is the baseline; make it the default in your code. Keep new working, or give fallback another "
            "model: rollbacks still go there. Keep control (old) while the flag's rule serves it to plan enterprise."
        )
    )


def test_a_stop_by_hand_sends_nobody_to_the_retired_route(release):
    declare_fallback(release, "spare")
    win(release)
    finish(release)
    release.stop()
    progress = replace(release.readout().release, has_responder=False)
    assert "and the emergency fallback for all other users" in describe_next(progress)
