"""Any route that has users without an approval is reported, and everyday events are not."""

import shutil

import pytest

from contracts.durations import DAY, MINUTE
from contracts.flag_files.exclusions import AttributeValue
from contracts.flag_files.model_names import model_name_fix
from readout.decide.explain.release_steps import UNAPPROVED
from readout.show.release_words import summary
from responder.release.next_file import NextRelease, next_flag_file
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Process, Rehearsal, ScriptedRehearsal

pytestmark = pytest.mark.slow

PLAN = "canary: 20%, test: 14d, automatic: [canary, ab, expand, stop, finish]"
OTHER_ROUTE = "Users get a route that was not approved"


@pytest.fixture
def release(tmp_path, request):
    """Give a release in its canary."""
    with FLAGS[getattr(request, "param", "flagd")](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, PLAN)
        release.respond()
        yield release


@pytest.fixture
def real(tmp_path):
    """Give a release with real readouts that has not begun."""
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 50%, automatic: [canary, stop]")
        release.process = Process(release, flag.service(), announces_readouts=True)
        yield release


def finish(release):
    for next_step in ("start_test", "expand", "continue"):
        release.says(next_step)
        release.respond()
    release.now += 7 * DAY
    release.respond()
    assert release.desk.read().step_log.state == "finished"


def deploy_next(release):
    release.edit(release.file.read_text(), next_flag_file(release.desk.read(), NextRelease({"modelRoute": "c"})).text)
    release.respond()


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_after_a_finish_a_share_of_any_other_variation_is_reported_and_left_alone(release):
    finish(release)
    release.flag.add_variation("v3")
    for name in ("v3", "control"):
        release.flag.set_by_hand(0.5, name, others="candidate")
        release.respond(2)
        assert release.flag.served(variation=name)
    assert release.inbox.alarms == [OTHER_ROUTE] * 2
    assert release.inbox[-2].lines[0].startswith("The flag serves control (old) to 50% of users.")


@pytest.mark.parametrize(("segments", "alarms"), [([], [OTHER_ROUTE]), (["testers"], [])])
@pytest.mark.parametrize(("has_rule", "users"), [(True, 1), (False, 10)])
def test_exposures_of_an_unknown_variation_are_reported_unless_they_are_of_testers(
    release, segments, alarms, has_rule, users
):
    release.edit("unit: user", "unit: user, exclusions: [testers]")
    if has_rule:
        release.flag.add_rule("v3")
    release.respond(1)
    assert release.inbox.alarms == []
    release.expose(range(users), "v3", segments=segments)
    release.respond(1)
    assert release.inbox.alarms == alarms


def test_a_declared_fallback_may_have_users(release):
    release.edit("candidate: new}", "candidate: new, spare: cheap}\n  rollback: {defaultVariation: spare}")
    release.expose(range(20), "spare", modelRoute="cheap")
    release.respond()
    assert release.inbox.alarms == []


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_a_route_that_a_rule_serves_is_kept(release):
    release.flag.add_rule("control")
    finish(release)
    assert (
        release.inbox[-1].lines[0].endswith("code. Keep control (old) while the flag's rule serves it to some users.")
    )
    release.expose(range(20), "control")
    release.respond()
    assert release.inbox.alarms == []


@pytest.mark.parametrize("release", ["launchdarkly"], indirect=True)
def test_the_route_of_an_individually_targeted_user_is_kept(release):
    release.flag.state["targets"] = [{"variation": 0, "values": ["acme"]}]
    finish(release)
    assert "Keep control (old)" in release.inbox[-1].lines[0]


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_the_next_release_waits_while_the_flag_is_off(release):
    finish(release)
    release.flag.add_variation("v3")
    release.flag.turn_off()
    deploy_next(release)
    assert (release.flag.is_on(), release.steps, release.inbox.titles[-1]) == (False, [], "Release halted")
    release.flag.set_by_hand(0, "v3", others="candidate")
    release.respond()
    assert release.steps == [("canary", "verified")]


def test_messages_of_a_second_release_name_the_model_and_the_role(release):
    finish(release)
    deploy_next(release)
    assert release.inbox[-1].lines[0].startswith("The flag service has no variation v3 (c)")
    release.flag.add_variation("v3")
    release.respond()
    release.stop()
    release.respond(1)
    assert release.desk.read().step_log.stop.detail.startswith(
        "Switched the flag to the control new (variation candidate)"
    )


def test_the_split_of_a_reverted_plan_is_reported_and_can_be_stopped(release):
    release.edit(f"release: {{{PLAN}}}", "states: [{state: offline, from: 2026-01-01T00:00:00Z}]")
    release.respond(1)
    assert (release.inbox.titles[-1], release.inbox.alarms) == ("Plan withdrawn", [])
    release.stop()
    release.respond(1)
    assert release.flag.served() == set()


@pytest.mark.parametrize(
    ("old", "new", "alarms"),
    [
        ("control: old", "control: untested", [OTHER_ROUTE]),
        ("control: old", "control: new", [OTHER_ROUTE]),
        ("control: old", "control: openai/old", []),
        ("candidate: new", "candidate: new-2025-08-07", []),
        ("candidate: new", "candidate: openai/new", []),
    ],
)
def test_an_edit_of_a_route_is_reported_unless_it_names_the_same_model(release, old, new, alarms):
    canary = release.flag.served()
    release.edit(old, new)
    release.respond()
    assert (release.flag.served(), release.inbox.alarms) == (canary, alarms)


@pytest.mark.parametrize("release", ["featbit"], indirect=True)
def test_a_person_is_asked_about_a_stop_that_a_restore_and_a_restart_have_lost(release, tmp_path):
    shutil.copytree(release.settings.lake, tmp_path / "backup")
    release.flag.status = 503
    release.stop()
    release.respond(1)
    shutil.rmtree(release.settings.lake)
    shutil.copytree(tmp_path / "backup", release.settings.lake)

    release.flag.status = 200
    release.process = Process(release, release.flag.service())
    release.says("start_test")
    release.respond()
    assert (release.steps, release.inbox.alarms[-1]) == ([("canary", "verified")], "A stop is missing")
    release.stop()
    release.respond()
    assert not release.process.conductor.problems_of(release.flag.key)


def test_an_excluded_tester_may_try_the_candidate_before_the_canary(real):
    real.edit("unit: user", "unit: user, exclusions: [{role: qa}]")
    real.flag.edit(lambda _: {"if": [{"in": [{"var": "role"}, ["qa"]]}, "candidate", "control"]})
    for _ in range(2):  # before the approval, and after it
        real.expose([0], "candidate", attributes={"role": "qa"})
        real.serve(0.01, 5)
        real.respond(1)
    assert (real.steps, real.inbox.alarms) == ([("canary", "applied")], [])


@pytest.mark.nightly
@pytest.mark.parametrize(("step", "former"), [("stop", "candidate"), ("expand", "control")])
def test_old_conversations_may_resume_but_new_users_of_their_route_are_reported(real, step, former):
    real.respond(2)
    real.serve(1, 100)
    conversations = real.flag.served(100, former) - {0}
    if step == "stop":
        real.stop()
    else:
        real.advance(why="a test")
    real.respond(1)
    real.serve(0.2, 50)
    real.respond(2)
    steps = real.steps
    assert steps[-1] == (step, "verified")

    real.inbox.clear()
    for users, alarms in ((conversations, 0), (range(1000, 1030), 1)):
        real.expose(users, former)
        real.work()
        real.respond()
        assert (real.steps, len(real.inbox)) == (steps, alarms)
    assert real.inbox.titles == [UNAPPROVED if step == "stop" else "The traffic differs from the split"]


@pytest.fixture
def tested(tmp_path):
    """Give a release with real readouts in its A/B test, and the conversations that have the candidate."""
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 5%, test: 14d, automatic: [canary, stop]")
        release.process = Process(release, flag.service(), announces_readouts=True)
        release.respond(2)
        release.advance(why="a test")
        release.respond(1)
        release.serve(1, 400)
        release.respond(1)
        yield release, flag.served(400) - {0}


@pytest.mark.nightly
def test_old_conversations_may_resume_after_a_restart_at_a_smaller_share(tested):
    release, conversations = tested
    release.stop()
    release.respond(1)
    release.serve(0.2, 50)
    release.respond(2)
    release.advance()
    release.inbox.clear()
    release.expose(conversations, "candidate")  # while the restart is pending
    release.work()
    release.respond(2)
    assert release.steps[-1] == ("canary", "applied")

    for new_users in (0, 600):
        release.serve(0.3, new_users)
        release.now += 15 * MINUTE
        release.expose(conversations, "candidate")
        release.work()
        release.respond()
        assert (release.inbox.alarms, release.readout().next_step) == ([], "continue")
    assert release.steps[-1] == ("canary", "verified")

    release.expose(range(2000, 2030), "candidate")
    release.work()
    release.respond()
    assert UNAPPROVED in release.inbox.alarms


@pytest.mark.nightly
def test_old_conversations_may_resume_in_an_excluded_segment(tested):
    release, conversations = tested
    enterprise = {"attributes": {"plan": "enterprise"}}
    release.exclude(AttributeValue("plan", "enterprise"))
    release.respond()

    release.inbox.clear()
    release.now += 15 * MINUTE
    for first in range(1000, 2200, 40):  # enough users of other plans to accept the exclusion of an absent segment
        release.expose(range(first, first + 20), "control")
        release.expose(range(first + 20, first + 40), "candidate")
    release.expose(conversations, "candidate", **enterprise)
    release.work()
    release.respond()
    assert (release.inbox.alarms, release.steps[-1]) == ([], ("exclude", "applied"))  # no new user has shown it
    assert "as old conversations do" in dict(summary("route", release.readout().release))["Observed"]

    release.serve(0.2, 200)
    release.respond()
    assert (release.inbox.alarms, release.steps[-1]) == ([], ("exclude", "verified"))

    release.expose(range(3000, 3030), "candidate", **enterprise)
    release.work()
    release.respond()
    assert UNAPPROVED in release.inbox.alarms


@pytest.mark.nightly
def test_conversations_of_any_age_may_resume(real):
    real.serve(1, 60)
    real.now += 40 * DAY
    real.serve(1, 5)
    real.lab.checkpoint(real.lab.writer(real.storage), close=True, everything=True)
    real.edit("key: test", "key: later")
    real.respond(2)
    real.serve(1, 40)
    real.advance(why="a test")
    real.respond(1)
    real.serve(0.2, 50)
    real.respond(1)
    assert real.steps[-1] == ("expand", "verified")

    for conversations in (range(1, 30), range(30, 60)):
        real.expose(conversations, "control")
        real.work()
        real.respond(2)
        assert real.inbox.alarms == []
        if not real.desk.read().step_log.finish:
            real.advance(to="finish", why="a test")
            real.respond()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("models", "fields", "alarms"),
    [
        (["untested"], {}, [OTHER_ROUTE]),
        (["untested"], {"fallbackUsed": True}, []),
        (["untested"], {"segments": ["testers"]}, []),
        (["none"], {"failed": True}, []),
        (["none"], {"cancelled": True}, []),
        (["none"], {}, []),
        (["openai/new"], {}, []),
        (["new", "helper"], {}, []),
    ],
)
def test_a_model_that_replaces_the_winner_under_its_name_is_reported(release, models, fields, alarms):
    release.edit("unit: user", "unit: user, exclusions: [testers]")
    finish(release)
    release.now += MINUTE
    for model in models:
        release.expose(range(20), "candidate", modelRoute=model, **fields)
    release.respond(1)
    assert release.inbox.alarms == alarms
    assert not alarms or model_name_fix(models[0]) in release.inbox[-1].lines

    release.expose([0], "candidate")
    release.respond(1)
    assert not release.process.conductor.problems_of(release.flag.key)
