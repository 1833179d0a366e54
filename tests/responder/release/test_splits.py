"""Each flag service's own SDK serves the split that a step sets, and no step overwrites what a person has set."""

import pytest

from contracts.flag_files.exclusions import AttributeValue
from responder.flag_services import flag_service
from responder.flag_services.rollback import FlagServiceUnavailable
from tests.support.flag_services.apis import webhook
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Process, ScriptedRehearsal

pytestmark = pytest.mark.slow

ENTERPRISE = AttributeValue("plan", "enterprise")


def take(release, next_step, **options):
    release.says(next_step)
    release.advance(**options)
    release.respond(2)
    assert release.steps[-1][1] == "verified"


@pytest.mark.nightly
def test_nobody_loses_the_candidate_on_the_way_to_all_users_except_an_excluded_segment(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "internal: {role: employee}, canary: 12.5%, test: 14d")
    flag.add_rule("control")
    audiences = []
    for next_step in ("continue", "start_canary", "start_test", "expand"):
        take(release, next_step)
        assert len(flag.served(20, role="employee")) == 20
        if next_step == "start_test":
            release.exclude(ENTERPRISE)
            release.respond(2)
        audiences.append(flag.served(plan="free"))

    internal, canary, test, everyone = audiences
    assert internal < canary < test < everyone
    assert [*map(len, audiences)] == [0, pytest.approx(50, abs=25), pytest.approx(200, abs=40), 400]
    assert flag.served(plan="enterprise", role="employee") == flag.served(email="ada@example.com") == set()


@pytest.mark.nightly
def test_a_restart_keeps_exclusions_and_other_rules(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "internal: {role: employee}, canary: 50%, test: 14d")
    flag.add_rule("control")
    take(release, "continue")
    take(release, "start_canary")
    release.exclude(ENTERPRISE)
    release.respond(2)
    release.stop()
    release.respond(2)
    assert flag.served(role="employee") == flag.served() == set()

    take(release, "pause")
    assert (len(flag.served(role="employee")), flag.served()) == (400, set())
    take(release, "start_canary")
    assert 160 < len(flag.served()) < 240
    assert flag.served(plan="enterprise") == flag.served(email="ada@example.com") == set()


def test_the_name_of_a_segment_stays_text(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
    release.begin_canary()
    others = flag.served(plan="a")
    names = ['a", "b', '{"var": "plan"}', "a,b", "true", ".*", "é\n"]
    release.exclude(*(AttributeValue("plan", name) for name in names))
    release.respond(2)

    assert release.steps[-1] == ("exclude", "verified")
    assert [flag.served(40, plan=name) for name in names] == [set()] * len(names)
    assert flag.served(plan="a") == others
    assert {excluded.value for excluded in release.files.read().flags[flag.key].exclusions} == {*names}


@pytest.mark.nightly
def test_a_persons_split_is_never_overwritten_and_is_reported_once(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 5%, test: 14d, automatic: [ab]")
    release.begin_canary()
    flag.set_by_hand(0.2)
    by_hand = flag.served()
    for next_step in ("continue", "start_test", "start_test"):
        release.says(next_step)
        release.respond()

    assert flag.served() == by_hand
    assert release.steps == [("canary", "verified")]
    [alarm] = release.inbox
    assert alarm.lines[0] == "The flag serves the candidate to 20% of users. Its route is approved for 5% of users."

    flag.set_by_hand(0.05)
    restored = flag.served()
    take(release, "start_test")
    assert restored < flag.served()


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        (
            lambda flag: flag.add_rule("candidate"),
            "not understood: rule 1 serves candidate under a condition of its own",
        ),
        (lambda flag: flag.set_by_hand(0.5), "the flag's targeting gives it to 50% of users"),
    ],
    ids=["rule", "split"],
)
def test_a_flag_that_already_serves_the_candidate_is_refused_with_the_reason(flag, tmp_path, edit, reason):
    release = ScriptedRehearsal(tmp_path, flag)
    edit(flag)
    before = flag.served()
    release.advance()
    release.respond()
    assert (release.steps, flag.served()) == ([("canary", "refused")], before)
    assert reason in release.desk.read().step_log.last.detail


def test_a_rule_that_a_person_adds_for_control_blocks_no_step(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag)
    release.begin_canary()
    flag.add_rule("control")
    take(release, "start_test")
    assert flag.served(email="ada@example.com") == set()


@pytest.mark.parametrize("name", ["featbit", "launchdarkly", "unleash"])
def test_an_edit_between_reading_and_writing_is_not_overwritten(name, tmp_path):
    with FLAGS[name](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag)
        release.begin_canary()
        release.says("start_test")
        release.advance()
        flag.before_change = lambda: flag.set_by_hand(0)
        release.respond()
        assert (release.steps[-1], flag.served()) == (("ab", "refused"), set())


def test_flagd_keeps_an_edit_between_reading_and_writing(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag)
        release.advance()
        planned, service = release.desk.read(), flag.service()
        current = service.read_split(planned)
        flag.set_by_hand(1)
        with pytest.raises(FlagServiceUnavailable, match="has just been changed"):
            service.set_split(planned, planned.step_log.pending, current)
        assert len(flag.served()) == 400


def test_a_step_that_the_service_rejects_is_not_tried_again(tmp_path):
    with FLAGS["launchdarkly"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, "canary: 5%, test: 14d, automatic: [canary]")
        flag.status = 405
        release.respond(6)
    assert release.steps == [("canary", "refused")]
    assert "need approval" in release.inbox[0].lines[0]


def test_a_webhook_gets_each_step(tmp_path):
    hook = webhook()
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag, hook.serving() as url:
        release = ScriptedRehearsal(tmp_path, flag)
        release.process = Process(release, flag_service("webhook", url=url, token="", project="", environment=""))
        release.begin_canary()
        release.exclude(ENTERPRISE)
        release.respond(2)

    first, second = (body for _, _, body in hook.changes)
    assert (first["type"], first["step"], first["number"], first["approvedBy"]) == ("release_step", "canary", 1, "ada")
    assert second["previousSplit"] == first["split"] == {"share": 0.05, "included": [], "excluded": []}
    assert second["split"]["excluded"] == [{"attribute": "plan", "value": "enterprise"}]


@pytest.mark.parametrize("name", [name for name in FLAGS if "unleash" in name])
def test_unleash_keeps_a_flag_on_that_others_depend_on(name, tmp_path):
    with FLAGS[name](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, "internal: {role: employee}, canary: 50%, test: 14d")
        flag.add_child(f"{flag.key}-summaries")
        take(release, "continue")
        take(release, "start_canary")
        release.stop()
        release.respond(2)
        assert flag.current()["enabled"]
        assert flag.served(role="employee") == flag.served() == set()
        take(release, "pause")
        assert len(flag.served(role="employee")) == 400


def test_a_name_that_would_break_the_flag_in_unleashs_sdks_is_refused(tmp_path):
    with FLAGS["unleash"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag)
        release.begin_canary()
        canary = flag.served()
        release.exclude(AttributeValue("plan", "a\\"))
        release.respond(1)
        assert (release.steps[-1], flag.served()) == (("exclude", "refused"), canary)


def test_a_flag_may_be_cleaned_up_after_the_release(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag)
        for next_step in ("continue", "start_test", "expand"):
            take(release, next_step)
        release.inbox.clear()
        flag.file.write_text('{"flags": {}}')
        release.says("make_default")
        release.respond(1)
        assert release.inbox == []
