"""People are told once of each next step of a release."""

from functools import partial

import pytest
from msgspec.structs import replace

from contracts.durations import HOUR, MINUTE
from contracts.times import to_microseconds
from operations.readout_jobs.compute import ComputedReadout, compute_in_child
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from pipeline.flag_files.in_use import FlagsInUse
from readout.decide.explain import explanation
from readout.result import ReasonRow, SignalRow
from responder.notifications.notifier import Notifier
from responder.rollbacks.state import Rollback
from runtime.settings import Settings
from signals.responses import RollbackRecord
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.flag_services.apis import webhook
from tests.support.pipeline.lab import FLAG, NOON, Lab, exposure, outcome
from tests.support.readout.lakes import BEGIN
from tests.support.readout.observations import EQUAL, a_readout
from tests.support.rehearsal import Inbox, Process
from tests.support.waiting import until


class Release:
    """A lake with a flag, and what follows its readout."""

    def __init__(self, folder):
        (folder / "route.yaml").write_text(FLAG)
        self.settings = Settings(lake=str(folder / "lake"), flags=folder)
        storage = self.storage = LocalStorage(folder / "lake")
        open_lake(storage, lambda: "lake")
        self.lab = Lab()
        self.writer = self.lab.writer(storage)
        self.now = NOON
        self.files = FlagsInUse(folder, ContractStore(storage), self.clock)
        self.readout = a_readout({"candidate": EQUAL})
        self.cpu = 0
        self.computed = 0
        self.topics, self.inbox = None, Inbox()
        self.start()

    def clock(self):
        return self.now

    def start(self):
        self.process = Process(self, None, announces_readouts=True)

    def step(self, after=MINUTE):
        self.now += after
        self.files.read()
        self.process.tracker.refresh()
        self.process.update_readouts()
        return self.computed

    def change(self, **fields):
        self.readout = replace(self.readout, **fields)

    def compute(self, _flag_key):
        self.computed += 1
        return ComputedReadout(self.readout, self.cpu)

    def checkpoint(self):
        self.lab.read_all(self.writer)
        self.lab.checkpoint(self.writer, close=False)

    def goes(self, *steps):
        """Simulate one readout per minute with these next steps; return the steps that were notified."""
        self.process.lines.clear()
        for step in steps:
            self.lab.publish("exposures", *[exposure(f"unit {self.now}", 12)] * (1 + self.computed))
            self.checkpoint()
            self.change(next_step=step, next_steps={"candidate": step})
            self.step()
        return [change.next_step for change in self.process.lines]


@pytest.fixture
def release(tmp_path):
    return Release(tmp_path)


def test_each_step_is_notified_once_despite_flapping_and_restarts(release):
    assert release.goes(None, "continue", "expand", "expand", "continue", "expand") == ["expand"]
    release.start()
    assert release.goes("expand", "continue", "expand", "pause") == ["pause"]
    release.change(state="decision")
    assert release.goes("continue", "pause") == ["pause"]


def test_an_incident_gets_no_second_notification_from_the_readout(release):
    rollback = partial(RollbackRecord, signal_id="1", changed_at=BEGIN, status="changed", status_at=BEGIN, detail="")
    release.change(signals=[SignalRow("1", BEGIN, "candidate", "severe", "harm", ended=None, holds_release=True)])
    assert release.goes("pause") == []
    release.change(signals=[], rollbacks=[rollback(variation="candidate")])
    assert release.goes("pause", "resume") == []
    release.change(rollbacks=[rollback(variation="another candidate")])
    assert release.goes("pause") == ["pause"]


@pytest.mark.parametrize(("changed_after", "notified"), [(MINUTE, []), (-MINUTE, ["pause"])])
def test_a_readout_from_before_a_rollback_is_not_announced_after_it(release, changed_after, notified):
    changed_at = to_microseconds(release.readout.as_of) + changed_after
    about = {"flag_key": release.readout.flag_key, "experiment_key": None, "variation": "candidate"}
    release.process.rollbacks.followed = [Rollback(**about, target="control", opened_at=0, changed_at=changed_at)]
    assert release.goes("pause") == notified


def test_a_recommendation_that_returns_is_notified_again_once_it_has_lasted_for_hours(release):
    assert release.goes("pause", "continue") == ["pause"]
    release.start()
    release.now += 6 * HOUR
    assert release.goes("continue", "continue") == ["continue"]


def test_readouts_are_recomputed_only_for_new_data_and_use_at_most_a_tenth_of_a_core(release):
    release.goes("continue")
    assert release.step() == 1
    release.cpu = MINUTE // 2
    release.goes(*["continue"] * 5)
    assert (release.computed, release.step()) == (2, 3)
    assert release.step(30 * 24 * HOUR) == 3


def test_a_readout_is_recomputed_after_data_growth_an_hour_or_a_flag_file_change(release):
    def computed_after(exposures, time=MINUTE):
        release.lab.publish("exposures", *[exposure("a", 12)] * exposures)
        release.checkpoint()
        return release.step(time)

    assert [computed_after(count) for count in (100, 5, 5, 1, 5)] == [1, 1, 1, 2, 2]
    assert computed_after(1, HOUR) == 3
    (release.settings.flags / "route.yaml").write_text(f"{FLAG}  primaryMetric: resolved\n")
    assert computed_after(1) == 4


def test_a_failing_readout_is_counted_until_it_succeeds(release):
    results = iter([None, release.readout])
    release.compute = lambda _: ComputedReadout(next(results), 0)
    release.start()
    for failing in ({"route"}, set()):
        release.goes("continue")
        assert release.process.readouts.failing == failing


def test_a_readout_that_fails_slowly_is_retried_after_a_pause(release):
    def fail_slowly(_flag_key):
        release.now += HOUR
        release.computed += 1
        return ComputedReadout(None, 0)

    release.compute = fail_slowly
    release.start()
    release.goes("continue")
    assert (release.step(MINUTE - 1), release.step(1)) == (1, 2)


@pytest.mark.nightly
@pytest.mark.slow
def test_a_readout_notification_has_the_reason_and_a_link(release):
    (release.settings.flags / "route.yaml").write_text(f"{FLAG}  primaryMetric: resolved\n")
    release.lab.contracts = tuple(release.files.read())
    for number in range(450):
        for variation, share in (("control", 7), ("candidate", 2)):
            unit, hour = f"{variation} {number}", 12 + number / 450
            release.lab.publish("exposures", exposure(unit, hour, variation))
            release.lab.publish("outcomes", outcome(unit, hour, variation, resolved=number % 10 < share))
    release.lab.read_all(release.writer)
    release.lab.checkpoint(release.writer, close=True, everything=True)

    chat = webhook()
    children = ReadoutProcesses(1, None)
    release.compute = partial(compute_in_child, children, release.settings)
    with chat.serving() as url:
        release.inbox = Notifier([url.replace("http", "json")])
        release.start()
        release.step(2 * HOUR)
        children.stop()
        until(lambda: chat.changes, what="the notification")
    [(_, _, sent)] = chat.changes
    assert sent["title"] == "Roll back candidate: route"
    assert sent["message"].splitlines() == [
        explanation.summary(release.process.readouts.newest["route"].result),
        "The flag is unchanged; ai_platform decides.",
        "/route",
    ]


def test_a_win_with_an_open_guardrail_is_announced_as_a_choice(release):
    release.readout = a_readout({"candidate": {"solved": 0.7}})
    release.change(reasons=[ReasonRow("candidate", "open_guardrail", "refunds", "Refunds are open.")])
    assert release.goes("keep_control") == ["keep_control"]
    assert release.process.lines[0].detail.startswith("Your choice")


def test_two_responders_announce_a_step_once(release):
    first = release.process
    release.goes("continue")
    release.start()
    release.goes("pause")
    release.process = first
    release.goes("pause")
    assert len(release.inbox) == 1
