"""The commands of `evidence release`, on a real lake and with real readouts."""

import json
import re
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from cli.release.cli import release_app
from contracts.errors import EvidenceError
from contracts.flags import load_contract
from contracts.times import to_datetime
from tests.support.flag_services.splits import FlagdFlag
from tests.support.importing_user import User, tickets
from tests.support.pages import docs
from tests.support.rehearsal import PLAN, Rehearsal

pytestmark = pytest.mark.slow


@pytest.fixture
def release(tmp_path, monkeypatch):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 20%, test: 14d")
        monkeypatch.setattr("cli.release.session.now", lambda: to_datetime(release.now))
        for name, value in {
            "EVIDENCE_LAKE": release.settings.lake,
            "EVIDENCE_FLAGS": release.file.parent,
            "LOGNAME": "ada",
        }.items():
            monkeypatch.setenv(name, str(value))
        release.serve(0.1, 5)
        yield release


def run(release, command, *arguments, answer="", exit_code=0):
    result = CliRunner().invoke(release_app, [command, release.flag.key, *arguments], input=answer)
    if isinstance(result.exception, EvidenceError):
        return f"{result.output}error: {result.exception}"
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output


def test_a_step_is_shown_and_needs_a_confirmation(release):
    said = run(release, "advance", answer="n")
    assert "Start the canary, with the candidate for 20% of users." in said
    assert ("not confirmed" in said, release.steps) == (True, [])
    assert "set this in your flag service: the candidate for 20% of users" in run(release, "advance", answer="y")
    assert "error: wait, and try again" in run(release, "advance", "--yes")


def test_without_a_responder_the_next_command_records_what_the_traffic_shows(release):
    run(release, "advance", "--yes")
    release.flag.set_by_hand(0.2)
    release.serve(1, 200)
    assert "The traffic shows it" in run(release, "status")
    assert "Step 1, canary: verified" in run(release, "advance", "--yes")


@pytest.mark.nightly
def test_the_status_has_each_step_with_its_approver_and_reason(release):
    run(release, "advance", "--yes")
    release.respond(2)
    release.serve(1, 200)
    assert "To go ahead anyway, add --why" in run(release, "advance", "--yes")
    assert "to exclude it anyway, add --why" in run(release, "exclude", "plan=enterprise", "--yes")
    assert "is not a segment" in run(release, "exclude", "enterprise", "--yes")
    run(release, "exclude", "plan=enterprise", "--yes", "--why", "[bold]their contract\x1b")
    release.respond(1)
    release.serve(2, 400)

    status = " ".join(run(release, "status").split())
    assert "[Canary] → A/B test → All users" in status
    assert "20% of users, except plan enterprise ada Applied. Reason: [bold]their contract" in status
    assert "plan enterprise: 0 of 80 units (0%). This matches the planned split." in status
    assert re.search(r"Next +Continue the canary\.", status)
    assert [step["kind"] for step in json.loads(run(release, "status", "--json"))["steps"]] == ["canary", "exclude"]


@pytest.mark.nightly
def test_the_status_names_a_step_as_the_manual_says(release):
    [title] = re.findall(r"^\| `ab` \| (.+?) \|", docs("release-plans"), re.MULTILINE)
    run(release, "advance", "--yes")
    release.respond(2)
    release.serve(1, 200)
    run(release, "advance", "--to", "ab", "--yes", "--why", "a trial")

    assert f"2. {title} " in run(release, "status")
    assert json.loads(run(release, "status", "--json"))["steps"][-1]["kind"] == "ab"


def test_freezing_leaves_a_file_with_states_that_means_the_same(release):
    run(release, "advance", "--yes")
    assert "is not applied yet" in run(release, "freeze")
    release.respond(2)
    [in_use] = release.files.read()
    assert run(release, "freeze", "--print") == in_use.text

    run(release, "freeze")
    assert load_contract(release.file.read_text(), "flag.yaml", is_new=True) == in_use
    assert [*release.files.read()] == [in_use]
    assert "has no release plan" in run(release, "stop")


@pytest.mark.nightly
def test_a_split_that_a_person_has_set_can_be_adopted(release):
    release.flag.set_by_hand(0.5)
    assert "name its share" in run(release, "adopt", "--why", "ours")
    assert "must be a percentage" in run(release, "adopt", "--why", "ours", "--share", "half")
    release.respond(1)
    release.process.record_presence()
    assert "Its route is approved for nobody." in " ".join(run(release, "status").split())
    assert "add --why" in run(release, "adopt", "--yes")
    users = release.flag.served()

    assert "the candidate for 50% of users, as the step ab" in run(release, "adopt", "--why", "ours", "--yes")
    release.serve(1, 100)
    release.respond(2)
    assert (release.steps, release.flag.served()) == ([("ab", "verified")], users)
    assert not release.process.conductor.problems_of(release.flag.key)


def test_a_stop_says_whether_it_has_taken_effect(release, monkeypatch):
    release.flag.set_by_hand(0.5)
    release.respond(1)
    release.process.record_presence()
    monkeypatch.setattr("responder.release.desk.sleep", lambda _: release.process.conduct())
    flags = release.flag.file.read_text()
    release.flag.file.write_text("{")
    assert "not taken effect" in run(release, "stop", exit_code=4)
    release.flag.file.write_text(flags)
    assert "Switched the flag to control in flagd.json" in run(release, "stop")

    release.now += 600_000_000
    assert "No responder has answered" in run(release, "stop", exit_code=4)


@pytest.mark.nightly
def test_a_release_is_finished_and_ci_waits_only_for_the_next_release(release):
    def wait(code, *options):
        return run(release, "wait", "--timeout", "0s", *options, exit_code=code)

    assert "needs approval" in wait(6)
    assert "can be finished" in run(release, "finish", "--yes")
    release.flag.set_by_hand(1)
    run(release, "adopt", "--share", "100%", "--why", "the old model ends today", "--yes")
    wait(7)
    release.serve(1, 100)
    release.respond(1)
    assert "has reached expand" in wait(0)
    assert "has reached canary, and now runs with the candidate for all users" in wait(0, "--to", "canary")
    wait(6, "--to", "finish")
    assert "No rollback goes to control any more" in run(release, "finish", "--yes")
    wait(0, "--to", "finish")

    said = run(release, "next", "--candidate", "newer")
    assert "Add the variation v3 (newer)" in said
    assert "You can delete" not in said  # outcomes of control may still arrive
    assert "do not use this flag file of test_2 yet" in wait(7)
    assert "deploy that file" in run(release, "next", "--candidate", "newest")
    release.files.read()
    run(release, "stop", "--why", "too expensive")
    assert "too expensive" in wait(5)
    history = " ".join(run(release, "history").split())
    assert "test candidate (new) against control (old): candidate was released." in history
    assert "ada Verified. Adopted from the flag. Reason: the old model ends today." in history


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("margin", "goal"),
    [
        ("", "The candidate must be better in a test"),
        (", margin: 0.03", "or as good on solved, within a margin of 0.03, and better on another metric"),
    ],
)
def test_the_next_plan_says_if_a_margin_lets_a_candidate_win_without_a_gain(release, margin, goal):
    release.edit("goal: increase", f"goal: increase{margin}")
    run(release, "advance", "--yes")
    release.respond(1)
    release.stop()
    release.respond()

    said = run(release, "next", "--candidate", "newer", "--goal", "better")
    assert goal in " ".join(said.split())


@pytest.mark.nightly
@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_edit_of_control_can_be_adopted(release, is_stopped):
    run(release, "advance", "--yes")
    release.respond(1)
    if is_stopped:
        release.stop()
        release.respond(1)
        release.serve(0.1, 5)
    release.edit("control: old", "control: forced")
    release.respond(1)
    release.process.record_presence()
    assert release.inbox[-1].lines[1].endswith(f"evidence release adopt --why REASON {release.flag.key}")
    assert "Approve control (forced) as the control" in run(release, "adopt", "--why", "old has ended", "--yes")
    release.respond(1)
    assert not release.process.conductor.problems_of(release.flag.key)


@pytest.mark.nightly
@pytest.mark.parametrize(("gain", "options"), [(0.3, []), (0, ["--winner", "candidate"])])
def test_without_a_plan_the_readout_or_a_person_names_the_winner(tmp_path, monkeypatch, gain, options):
    user = User(tmp_path)
    (tmp_path / "flags").mkdir()
    (tmp_path / "flags" / "test.yaml").write_text(PLAN.format(key="test", plan="").replace("release: {}", ""))
    user.imports("test.csv", *tickets(1_000, solved=lambda n, x: int(x < 0.5 + gain * (n % 2))), flag="test")
    monkeypatch.setenv("EVIDENCE_LAKE", user.settings.lake)
    monkeypatch.setenv("EVIDENCE_FLAGS", str(user.settings.flags))
    release = SimpleNamespace(flag=SimpleNamespace(key="test"))

    if options:  # an imported test without a winner keeps control, unless a person knows better
        assert "retired: [candidate]" in run(release, "next", "--candidate", "newer", "--print")
    assert "tests v3 (newer) against the control candidate" in run(release, "next", "--candidate", "newer", *options)
    assert "deploy that file" in run(release, "next", "--candidate", "newest", *options)
