"""A large flag's comparison is computed once, shown with the present, and gives nobody users once it is old."""

import json
import shutil
from concurrent.futures import Future
from types import SimpleNamespace

import msgspec
import pytest
import typer
from typer.testing import CliRunner

from cli.readout import readout as readout_command
from cli.release.cli import release_app
from contracts.durations import HOUR, MINUTE, SECOND
from contracts.errors import EvidenceError
from contracts.times import to_datetime, to_microseconds
from contracts.wire.positions import PositionSet
from operations.readout_jobs.compute import ComputedReadout, compute_readout, compute_to_store, stored_readout
from operations.readout_jobs.reuse import find_comparison
from operations.readout_jobs.stored import MIN_STORED_COST, read_stored, stored_name
from operations.serve.content import render_readout
from readout.decide.explain import explanation
from readout.show.web.page import page
from sinks.maintenance.forgetting import UnitRemover
from sinks.waivers import Waiver, write_waiver
from tests.support.flag_services.splits import FlagdFlag
from tests.support.rehearsal import Process, Rehearsal, ScriptedRehearsal

pytestmark = pytest.mark.slow


class LargeRehearsal(Rehearsal):
    """Its comparisons claim to be expensive, and are counted."""

    cpu = 2 * MINUTE
    comparisons = 0
    meanwhile = staticmethod(lambda: None)

    def compute(self, flag_key):
        self.comparisons += 1
        result, observed = compute_to_store(self.settings, flag_key, to_datetime(self.now))
        self.meanwhile()
        return ComputedReadout(result, self.cpu, observed)

    def refresh(self, _flag_key):
        return ComputedReadout(self.stored(may_be_outdated=True), 0)

    def refresh_during_comparison(self):
        """Let the responder look at the lake, while any new comparison goes on for ever."""
        self.process.readouts._slow.job = SimpleNamespace(computed=Future())  # noqa: SLF001
        self.process.update_readouts()

    def stored(self, **options):
        return stored_readout(self.settings, self.flag.key, to_datetime(self.now), **options)

    def has_stored(self, purpose="decide"):
        return bool(find_comparison(self.settings.lake, self.flag.key, to_datetime(self.now), purpose))

    def respond(self, rounds=3):
        super().respond(rounds)
        self.process.record_presence()

    def run(self, command, *arguments):
        result = CliRunner().invoke(release_app, [command, self.flag.key, *arguments])
        if isinstance(result.exception, EvidenceError):
            return f"{result.output}error: {result.exception}"
        assert result.exit_code == 0, (result.output, result.exception)
        return " ".join(result.output.split())

    def forget(self, unit):
        UnitRemover(self.storage, [unit], clock=self.clock, new_id=lambda: self.random.bytes(16).hex()).forget(0)


@pytest.fixture
def release(tmp_path, monkeypatch):
    """Give a canary whose stored comparison proposes the A/B test."""
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = LargeRehearsal(tmp_path, flag, "canary: 30%, canaryTime: 2h, test: 14d")
        monkeypatch.setattr("cli.release.session.now", lambda: to_datetime(release.now))
        monkeypatch.setenv("EVIDENCE_LAKE", release.settings.lake)
        monkeypatch.setenv("EVIDENCE_FLAGS", str(release.file.parent))
        release.flag.set_by_hand(0.3)
        release.run("adopt", "--share", "30%", "--why", "set by hand", "--yes")
        release.serve(3, 500)
        release.respond(1)
        assert (release.steps, release.comparisons) == ([("canary", "verified")], 1)
        yield release


@pytest.mark.nightly
def test_a_stored_comparison_gives_the_readout_that_was_computed(release):
    fresh = compute_readout(release.settings, release.flag.key, to_datetime(release.now))
    stored = release.stored()
    progress = msgspec.structs.replace(stored.release, compared_at=None)
    assert (fresh.next_step, stored.refreshed_at) == ("start_test", fresh.as_of)
    stored = msgspec.structs.replace(stored, refreshed_at=None, release=progress)
    assert json.loads(msgspec.json.encode(stored)) == json.loads(msgspec.json.encode(fresh))


@pytest.mark.nightly
def test_a_restart_and_an_incident_need_no_new_comparison(release):
    release.cpu = HOUR  # so that new records alone cause none
    release.now += HOUR
    release.respond(1)
    compared = release.stored()

    release.process = Process(release, release.flag.service())
    release.serve(0.1, 30)
    signal = release.raise_signal()
    release.respond(1)
    release.serve(0.5, 200)
    release.end_signal(signal)
    release.respond(2)

    stored, fresh = release.stored(), release.readout()
    assert (release.comparisons, stored.as_of, stored.units) == (2, compared.as_of, compared.units)
    assert (release.steps[-1], stored.next_step) == (("stop", "verified"), fresh.next_step)
    for part in ("signals", "rollbacks", "right_now", "before_rollback", "protection"):
        assert getattr(stored, part) == getattr(fresh, part) != getattr(compared, part), part
    assert stored.release.traffic == fresh.release.traffic
    assert stored.timeline.milestones == fresh.timeline.milestones != compared.timeline.milestones
    assert release.process.readouts.newest[release.flag.key].result.signals == fresh.signals


@pytest.mark.nightly
def test_new_records_are_compared_after_ten_times_the_cost(release):
    release.serve(0.25, 100)
    release.respond(4)
    assert release.comparisons == 1
    release.respond(1)
    assert release.comparisons == 2


@pytest.mark.nightly
def test_commands_and_pages_say_how_old_the_comparison_is(release):
    compared_at = f"{to_datetime(release.now):%H:%M} UTC"
    release.now += 20 * MINUTE
    assert f"Compared {compared_at}, 20 minutes ago." in release.run("status")
    assert f"The comparison is from {compared_at}, 20 minutes ago." in page(release.stored())
    assert json.loads(release.run("status", "--json"))["compared_at"]
    assert "20 minutes ago.\nerror: the readout shows no harm" in release.run("exclude", "plan=free", "--yes")


@pytest.mark.nightly
def test_the_server_uses_it_and_the_command_readout_only_on_request(release, monkeypatch):
    def units(*options):
        app = typer.Typer()
        app.command()(readout_command)
        output = CliRunner().invoke(app, [release.flag.key, "--json", *options], catch_exceptions=False).output
        return sum(json.loads(output)["units"].values())

    monkeypatch.setattr("runtime.clock.Clock.now", lambda _: release.now)
    release.serve(0.5, 10)
    assert [units(), units("--max-age", "29m"), units("--max-age", "31m")] == [510, 510, 500]
    for experiment in (None, "test"):
        assert sum(render_readout(release.settings, release.flag.key, experiment).source.result.units.values()) == 500

    release.file.write_text(release.file.read_text().replace("window: 1h", "window: 2h"))
    release.files.read()
    assert units("--max-age", "31m") == 510


@pytest.mark.nightly
@pytest.mark.parametrize(("model", "status"), [("new", "applied"), ("another", "dropped")])
def test_an_approval_is_checked_against_the_records_since_the_comparison(release, model, status):
    release.models["candidate"] = model
    release.serve(0.02, 900)
    assert "Approved step 2" in release.run("advance", "--yes")
    release.respond(1)
    assert (release.steps[-1], release.comparisons) == (("ab", status), 2)


@pytest.mark.nightly
def test_the_command_itself_checks_a_step_that_a_person_applies(release):
    shutil.rmtree(release.storage.root / "responders")
    release.models["candidate"] = "another"
    release.serve(0.02, 900)
    assert release.stored().release.ready
    assert "error: Start the A/B test: not proposed yet" in release.run("advance", "--yes")


@pytest.mark.nightly
@pytest.mark.parametrize("change", ["edit", "deletion", "waiver"])
def test_an_outdated_comparison_is_shown_but_decides_nothing(release, change):
    if change == "edit":
        release.edit("window: 1h", "window: 2h")
    elif change == "waiver":
        write_waiver(release.storage, Waiver(0, "published again", PositionSet([(1, "outcomes", 0, 0)])))
    else:
        release.forget("user 1")
    shown = release.stored(may_be_outdated=True)
    assert (release.has_stored(), shown.next_step, shown.release.next.status) == (False, None, "blocked")
    assert "so they decide nothing" in release.run("status")
    assert "so they decide nothing" in page(shown)

    release.now += 30 * MINUTE  # the responder is gone, so nobody would replace the comparison
    assert not release.has_stored("show")
    release.respond(1)
    assert release.stored().next_step == "start_test"


@pytest.mark.nightly
def test_an_outdated_comparison_keeps_its_warning_until_the_release_is_restarted(release):
    release.serve(3, 1_500, solves=lambda variation, _: 0.05 if variation == "candidate" else 0.6)
    release.respond(1)
    compared = release.stored()
    assert (compared.next_step, compared.release.next.kind) == ("roll_back", "stop")

    release.edit("flag:", "# a comment\nflag:")
    shown = release.stored(may_be_outdated=True)
    assert (shown.is_outdated, explanation.headline(shown)) == (True, "Roll back candidate")
    assert explanation.brief(shown) == explanation.brief(compared)
    assert explanation.OUTDATED in explanation.summary(shown)
    assert (shown.release.next.kind, shown.release.next.status) == ("ab", "blocked")

    comparison = release.storage.read(stored_name(release.flag.key))
    release.stop()
    release.respond(1)
    release.run("advance", "--why", "it is repaired", "--yes")
    release.respond(2)
    release.storage.replace(stored_name(release.flag.key), comparison)
    assert (release.steps[-1][0], release.stored(may_be_outdated=True).next_step) == ("canary", None)


@pytest.mark.nightly
def test_a_comparison_is_not_stored_if_a_unit_is_forgotten_meanwhile(release):
    release.storage.delete(stored_name(release.flag.key))
    release.meanwhile = lambda: release.forget("user 1")
    release.respond(1)
    assert (release.comparisons, release.storage.list("readouts")) == (2, [])

    release.meanwhile = lambda: None
    release.respond(1)
    assert release.has_stored()


def test_an_outdated_comparison_names_the_signal_that_pauses_it(release):
    release.forget("user 1")
    release.raise_signal()
    shown = release.stored(may_be_outdated=True)
    assert (shown.next_step, explanation.brief(shown)) == ("pause", "A rollback rule has fired for candidate.")
    assert explanation.summary(shown) == f"A rollback rule has fired. {explanation.OUTDATED}"


@pytest.mark.nightly
def test_the_alert_of_an_undecided_stage_ends_with_the_next_stage_but_not_with_a_deletion(release):
    release.edit("event: done", "event: never_sent")
    release.now = to_microseconds(release.desk.read().stage_deadline)
    release.work()
    release.respond(2)
    alerts = release.inbox.alerts.copy()
    assert "Stage undecided: answer-route" in alerts.values()

    release.forget("user 1")
    release.now += 2 * MINUTE
    release.refresh_during_comparison()
    release.process.conductor.step(release.clock)
    assert release.inbox.alerts == alerts

    release.flag.set_by_hand(0.5)
    release.process.conductor.step(lambda: release.now + MINUTE)
    assert "Recorded step 2" in release.run("adopt", "--why", "the owner goes ahead", "--yes")
    release.now += 2 * MINUTE
    release.files.read()
    release.process.roll_back()
    release.process.record_presence()
    release.refresh_during_comparison()
    release.process.conductor.step(release.clock)
    assert release.process.readouts.newest[release.flag.key].result.release.stage == "ab"
    assert "Stage undecided: answer-route" not in release.inbox.alerts.values()


def test_it_is_used_until_the_next_comparison_is_an_hour_overdue(release):
    release.now += 2 * HOUR
    assert release.has_stored()
    release.now += 1
    assert (release.has_stored(), release.has_stored("inspect")) == (False, True)


@pytest.mark.nightly
def test_a_file_that_is_damaged_or_from_other_code_is_ignored_and_replaced(release):
    name = stored_name(release.flag.key)
    content = release.storage.read(name)
    for damaged in (b"", content[:-20], content[:-20] + bytes(10) + content[-10:], b"x" + content[1:]):
        release.storage.replace(name, damaged)
        assert not release.has_stored()
    assert "Start the A/B test" in release.run("status")
    release.respond(1)
    assert release.has_stored()


@pytest.mark.nightly
def test_a_release_goes_on_if_the_folder_cannot_be_written(release, caplog):
    folder = release.storage.root / "readouts"
    shutil.rmtree(folder)
    folder.touch()
    assert "Approved step 2" in release.run("advance", "--yes")
    release.respond(1)
    assert release.steps[-1] == ("ab", "applied")
    assert "cannot store the readout" in caplog.text


@pytest.mark.nightly
def test_only_a_slow_comparison_is_stored(release):
    for release.cpu, is_stored in ((MIN_STORED_COST, True), (MIN_STORED_COST - 1, False)):
        release.now += HOUR
        release.respond(1)
        assert bool(read_stored(release.storage, release.flag.key)) == is_stored


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("is_stored", "quick_rows", "has_figures"), [(True, 0, True), (False, 1_000, True), (False, 999, False)]
)
def test_an_exclusion_with_a_reason_waits_for_no_readout(release, monkeypatch, is_stored, quick_rows, has_figures):
    monkeypatch.setattr("operations.readout_jobs.reuse.MAX_QUICK_ROWS", quick_rows)
    if not is_stored:
        release.storage.delete(stored_name(release.flag.key))
    said = release.run("exclude", "plan=enterprise", "--why", "a complaint", "--yes")
    assert ("66 users with plan enterprise" in said) == has_figures

    release.process.conductor.step(release.clock)
    assert (release.flag.served(plan="enterprise"), release.comparisons) == (set(), 1)


class SlowRehearsal(ScriptedRehearsal):
    """Its readouts take `duration`, and exposures keep coming."""

    duration = 0
    stalls_at = float("inf")

    def compute(self, flag_key):
        computed = super().compute(flag_key)
        self.now += self.duration
        self.get_traffic()
        return computed

    def get_traffic(self):
        if self.now < self.stalls_at:
            self.work()
        self.expose([1], "control")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("minutes", "stalls_after", "is_applied"), [(29, 999, True), (40, 999, True), (40, 0, False), (40, 60, False)]
)
def test_a_slow_readout_leads_to_its_step_unless_workers_stall(tmp_path, minutes, stalls_after, is_applied):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = SlowRehearsal(tmp_path, flag)
        release.duration = minutes * MINUTE
        release.stalls_at = release.now + stalls_after * MINUTE
        release.advance()
        release.now += SECOND
        for _ in range(12):
            release.get_traffic()
            release.respond(1)
        assert bool(flag.served()) == is_applied
        if is_applied:
            assert not any("not applied yet" in line for notice in release.inbox for line in notice.lines)
