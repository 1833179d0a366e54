"""The rules that make a release sound hold under crashes, a second responder, and harm at any moment."""

from itertools import count

import pytest

from responder.release.approvals import StepNotPossible
from sinks.storage import LocalStorage
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import SECOND, Process, ScriptedRehearsal

pytestmark = pytest.mark.slow

AUTOMATIC = "canary: 5%, test: 14d, automatic: [canary, ab, expand, exclude]"


class Killed(BaseException):
    """The end of a process, which no code handles."""


class Interrupted:
    """Passes calls on to the lake and the flag service, and runs `action` before or after the call with a number."""

    def __init__(self, number, action):
        self.number, self.action, self.points = number, action, count(1)
        self.has_acted = False

    def process(self, release):
        storage, service = LocalStorage(release.storage.root), release.flag.service()
        interrupt = self

        class Service:
            roll_back = service.roll_back
            read_split = staticmethod(interrupt.wrap(service.read_split))
            set_split = staticmethod(interrupt.wrap(service.set_split))

        storage.create_once = self.wrap(storage.create_once)
        return Process(release, Service(), storage)

    def wrap(self, function):
        def call(*arguments):
            self.reach()
            result = function(*arguments)
            self.reach()
            return result

        return call

    def reach(self):
        if next(self.points) == self.number:
            self.has_acted = True
            self.action()


POINTS = range(1, 11)
"""Before and after each call of a step: reading, recording the intent, writing, reading back, recording the result."""


@pytest.fixture
def release(tmp_path, request):
    with FLAGS[getattr(request, "param", "featbit")](tmp_path, lambda: 0) as flag:
        yield ScriptedRehearsal(tmp_path, flag)


def interrupt_the_test(release, point, action):
    """Approve the A/B test, and let a new responder apply it, with `action` at one point."""
    release.begin_canary()
    release.says("start_test")
    release.advance()
    release.now += SECOND
    interrupted = Interrupted(point, action)
    interrupted.process(release).conduct()
    assert interrupted.has_acted


@pytest.mark.nightly
@pytest.mark.parametrize("point", POINTS)
def test_a_step_is_applied_once_wherever_the_responder_is_killed(release, point):
    def kill():
        raise Killed

    with pytest.raises(Killed):
        interrupt_the_test(release, point, kill)
    release.process = Process(release, release.flag.service())
    release.respond()
    assert release.steps == [("canary", "verified"), ("ab", "verified")]
    assert (len(release.flag.changes), release.inbox.titles) == (2, ["The A/B test has started"])


@pytest.mark.nightly
@pytest.mark.parametrize("point", POINTS)
def test_a_step_is_applied_once_wherever_a_second_responder_comes_in(release, point):
    interrupt_the_test(release, point, release.process.conduct)
    release.respond()
    assert release.steps == [("canary", "verified"), ("ab", "verified")]
    assert (len(release.flag.changes), release.inbox.titles) == (2, ["The A/B test has started"])


@pytest.mark.nightly
@pytest.mark.parametrize("point", POINTS)
def test_a_persons_edit_stays_wherever_it_comes(release, point):
    interrupt_the_test(release, point, lambda: release.flag.set_by_hand(0))
    release.says("expand")
    release.respond()
    assert release.flag.served() == set()
    assert release.inbox.titles[-1] == "Release halted"


@pytest.mark.nightly
@pytest.mark.parametrize("release", ["featbit", "launchdarkly", "unleash", "flagd"], indirect=True)
@pytest.mark.parametrize("point", [2, 4, 6, 8])
def test_a_rollback_during_a_step_happens_at_once_and_stays(release, point):
    def harm():
        signal = release.raise_signal(time=release.now - SECOND // 2)
        release.now += 5 * SECOND
        release.process.roll_back()
        assert release.flag.served() == set()
        release.end_signal(signal)

    interrupt_the_test(release, point, harm)
    assert release.flag.served() == set()
    release.says("expand")
    release.respond()
    assert (release.steps[-1][0], release.flag.served()) == ("stop", set())


def test_a_steps_change_does_not_look_like_a_restart_to_another_responder(release):
    release.begin_canary()
    release.says("start_test")
    release.advance()
    before_the_step = release.now
    release.respond(1)
    release.raise_signal(time=before_the_step)
    Process(release, release.flag.service()).roll_back()
    assert release.flag.served() == set()


@pytest.mark.parametrize("release", ["unleash"], indirect=True)
def test_a_write_that_overtakes_a_rollback_without_revisions_is_rolled_back_again(release):
    def stop():
        release.stop()
        release.process.conduct()

    release.advance()
    release.traffic = "too_few"
    Interrupted(4, stop).process(release).conduct()  # it has found the flag off, so it turns the flag on
    assert release.flag.served() == set()
    assert release.steps == [("canary", "dropped"), ("stop", "applied")]


def test_no_step_is_automatic_by_default_and_each_sends_one_notification(release):
    release.respond()
    assert (release.steps, release.flag.changes) == ([], [])
    release.advance()
    release.respond()
    [request] = release.inbox
    assert request.lines[-1] == f"evidence release advance --to canary {release.flag.key}"


def test_an_approval_changes_no_flag(release):
    release.advance()
    release.stop()
    assert (release.steps, release.flag.changes) == ([("canary", "dropped"), ("stop", "approved")], [])


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda release: release.says("continue"), "The readout no longer agrees"),
        (lambda release: release.file.write_text(release.file.read_text() + "# edited"), "The flag file was changed"),
        (lambda release: release.raise_signal(segment="plan=pro"), "A rollback rule has fired"),
    ],
    ids=["readout", "file", "signal"],
)
def test_an_approval_is_dropped_if_its_grounds_change(release, change, reason):
    release.begin_canary()
    release.says("start_test")
    release.advance()
    change(release)
    release.files.read()
    release.respond()
    assert (release.steps[-1], len(release.flag.changes)) == (("ab", "dropped"), 1)
    assert any(reason in notification.lines[0] for notification in release.inbox)


def test_a_step_waits_until_the_lake_has_everything_up_to_its_approval(release):
    release.publish("exposures", b"{}")
    release.advance()
    release.respond(5)
    assert release.steps == [("canary", "approved")]
    release.work()
    release.respond(1)
    assert release.steps == [("canary", "applied")]


@pytest.mark.parametrize(("then", "status"), [("continue", "verified"), ("pause", "dropped")])
def test_a_reason_overrules_the_readout_but_not_new_harm(release, then, status):
    release.begin_canary()
    with pytest.raises(StepNotPossible, match="add --why"):
        release.advance()
    release.advance(why="the launch is today")
    release.says(then)
    release.respond()
    assert (release.steps[-1], release.desk.read().step_log.last.why) == (("ab", status), "the launch is today")


def test_an_old_command_approves_no_later_stage(release):
    release.begin_canary()
    release.says("start_test")
    with pytest.raises(StepNotPossible, match="the next stage is ab, not canary"):
        release.advance(to="canary")


def test_nothing_is_automatic_after_a_rollback(tmp_path):
    with FLAGS["featbit"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, AUTOMATIC)
        release.respond()
        signal = release.raise_signal()
        release.respond(1)
        release.end_signal(signal)
        release.says("start_test")
        release.respond()
        assert (release.steps, flag.served()) == ([("canary", "verified"), ("stop", "verified")], set())

        # Harm just after the restart gets a rollback of its own, although the first incident was never closed.
        release.says("continue")
        release.advance()
        release.respond(1)
        assert flag.served()
        release.raise_signal(time=release.now + SECOND)
        release.respond(1)
        assert (release.steps[-1][0], flag.served()) == ("stop", set())


@pytest.mark.parametrize("traffic", ["too_few", "differs"])
def test_the_next_stage_waits_for_the_traffic(tmp_path, traffic):
    with FLAGS["featbit"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, AUTOMATIC)
        release.traffic = traffic
        release.respond()
        release.says("start_test")
        release.respond()
        assert release.steps == [("canary", "applied")]
        assert ("The traffic differs from the split" in release.inbox.titles) is (traffic == "differs")

        release.traffic = "shown"
        release.serve(0.01, 1)
        release.respond()
        assert release.steps == [("canary", "verified"), ("ab", "verified")]


def test_a_stop_is_verified_like_any_rollback(release):
    release.begin_canary()
    release.traffic = "too_few"
    release.stop()
    release.respond(2)
    assert (release.steps[-1], release.flag.served()) == (("stop", "applied"), set())
    with pytest.raises(StepNotPossible, match="The rollback is not verified yet"):
        release.advance()

    release.serve(0.05, 20)
    release.respond(1)
    assert release.steps[-1] == ("stop", "verified")
    assert release.inbox[0].lines[0] == "The release was stopped by ada."


def test_a_stop_that_no_responder_may_apply_is_verified_once_a_person_has(release):
    release.begin_canary()
    release.process = Process(release, None)
    release.stop()
    release.respond(2)
    assert (release.steps[-1], release.inbox.titles[0]) == (("stop", "approved"), "Action needed")
    with pytest.raises(StepNotPossible, match="Roll back: approved"):
        release.advance(why="never mind")

    release.flag.set_by_hand(0)
    release.serve(0.05, 20)
    release.respond(1)
    assert release.steps[-1] == ("stop", "verified")


def test_steps_and_stops_reach_the_flags_project_and_its_owner(tmp_path):
    class TeamsRelease(ScriptedRehearsal):
        def write_file(self, directory, plan):
            file = super().write_file(directory, plan)
            file.write_text(file.read_text().replace("flag:\n", "flag:\n  project: search\n", 1))
            return file

    with FLAGS["launchdarkly"](tmp_path, lambda: 0) as flag:
        read = flag.read
        flag.read = lambda path: read(path) if "/search/" in path else (404, {})
        release = TeamsRelease(tmp_path, flag)
        release.begin_canary()
        assert flag.served()
        release.stop()
        release.respond(2)
        assert not flag.served()
    assert {sent.flag_key for sent in release.inbox} == {flag.key}
