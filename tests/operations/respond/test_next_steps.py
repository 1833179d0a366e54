"""People are told once of each next step of a release."""

import pytest

from contracts.durations import HOUR, MINUTE
from operations.notifications.notifier import Notifier
from operations.respond.next_steps import NextStepWatcher
from operations.respond.readouts import ComputedReadout, ResponderReadouts
from pipeline.runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.flag_services.apis import webhook
from tests.support.pipeline.lab import FLAG, NOON, Lab, exposure, outcome
from tests.support.waiting import until

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # Apprise imports it


class Release:
    """A lake with a flag, and what follows its readout."""

    def __init__(self, folder):
        (folder / "route.yaml").write_text(FLAG)
        self.settings = Settings(lake=str(folder / "lake"), flags=folder)
        storage = LocalStorage(folder / "lake")
        open_lake(storage, lambda: "lake")
        self.lab = Lab()
        self.writer = self.lab.writer(storage)
        self.now = NOON
        self.readout = {"experiment_key": "test", "epoch": 1, "state": "ab", "decision": {"owner": None}}
        self.readout |= {"signals": [], "rollbacks": []}
        self.cpu = 0
        self.computed = 0
        self.told = []
        self.start()

    def start(self, *channels, compute=None):
        notifier = Notifier(channels)
        self.steps = NextStepWatcher(
            self.settings, compute or self.compute, notifier, "https://pages/", self.told.append
        )

    def compute(self, _flag_key):
        self.computed += 1
        return ComputedReadout(self.readout, self.cpu)

    def checkpoint(self):
        self.lab.read_all(self.writer)
        self.lab.checkpoint(self.writer, close=False)

    def goes(self, *steps):
        """Simulate one readout per minute with these next steps; return the steps that were notified."""
        self.told.clear()
        for step in steps:
            self.lab.publish("exposures", *[exposure(f"unit {self.now}", 12)] * (1 + self.computed))
            self.checkpoint()
            self.readout |= {"next_step": step, "next_steps": {"candidate": step}}
            self.now += MINUTE
            self.pause = self.steps.step(lambda: self.now)
        return [change.next_step for change in self.told]


@pytest.fixture
def release(tmp_path):
    return Release(tmp_path)


def test_each_step_is_notified_once_despite_flapping_and_restarts(release):
    assert release.goes(None, "continue", "expand", "expand", "continue", "expand") == ["expand"]
    release.start()
    assert release.goes("expand", "continue", "expand", "pause") == ["pause"]
    release.readout["state"] = "decision"
    assert release.goes("continue", "pause") == ["pause"]


def test_an_incident_gets_no_second_notification_from_the_readout(release):
    release.readout["signals"] = [{"variation": "candidate", "recent": True, "severity": "severe"}]
    assert release.goes("pause") == []
    release.readout |= {"signals": [], "rollbacks": [{"variation": "candidate"}]}
    assert release.goes("pause", "resume") == []
    release.readout["rollbacks"] = [{"variation": "another candidate"}]
    assert release.goes("pause") == ["pause"]


def test_a_recommendation_that_returns_is_notified_again_once_it_has_lasted_for_hours(release):
    assert release.goes("pause", "continue") == ["pause"]
    release.start()
    release.now += 6 * HOUR
    assert release.goes("continue", "continue") == ["continue"]


def test_readouts_are_recomputed_only_for_new_data_and_use_at_most_a_tenth_of_a_core(release):
    release.goes("continue")
    assert release.steps.step(lambda: release.now) == release.pause == MINUTE
    assert release.computed == 1
    release.cpu = MINUTE // 2
    release.goes("continue")
    assert (release.computed, release.pause) == (2, 5 * MINUTE)
    release.now += 30 * 24 * HOUR
    release.steps.step(lambda: release.now)
    assert release.computed == 2


def test_a_readout_is_recomputed_after_data_growth_an_hour_or_a_flag_file_change(release):
    def computed_after(exposures, time=MINUTE):
        release.lab.publish("exposures", *[exposure("a", 12)] * exposures)
        release.checkpoint()
        release.now += time
        release.steps.step(lambda: release.now)
        return release.computed

    release.readout["next_step"] = None
    assert [computed_after(count) for count in (100, 5, 5, 1, 5)] == [1, 1, 1, 2, 2]
    assert computed_after(1, HOUR) == 3
    (release.settings.flags / "route.yaml").write_text(f"{FLAG}  primaryMetric: resolved\n")
    assert computed_after(1) == 4


def test_a_failing_readout_is_counted_until_it_succeeds(release):
    results = iter([None, release.readout])
    release.start(compute=lambda _: ComputedReadout(next(results), 0))
    for failing in ({"route"}, set()):
        release.goes("continue")
        assert release.steps.failing == failing


def test_a_readout_that_fails_slowly_is_retried_after_a_pause(release):
    def fail_slowly(_flag_key):
        release.now += HOUR
        return ComputedReadout(None, 0)

    release.start(compute=fail_slowly)
    release.goes("continue")
    assert release.pause == MINUTE


@pytest.mark.slow
def test_a_readout_notification_has_the_reason_and_a_link(release):
    (release.settings.flags / "route.yaml").write_text(f"{FLAG}  primaryMetric: resolved\n")
    for number in range(450):
        for variation, share in (("control", 7), ("candidate", 2)):
            unit, hour = f"{variation} {number}", 12 + number / 450
            release.lab.publish("exposures", exposure(unit, hour, variation))
            release.lab.publish("outcomes", outcome(unit, hour, variation, resolved=number % 10 < share))
    release.lab.read_all(release.writer)
    release.lab.checkpoint(release.writer, close=True, everything=True)

    chat = webhook()
    readouts = ResponderReadouts(release.settings)
    with chat.serving() as url:
        release.start(url.replace("http", "json"), compute=readouts.compute)
        release.steps.step(lambda: NOON + 2 * HOUR)
        readouts.stop()
        until(lambda: chat.changes, what="the notification")
    [(_, _, sent)] = chat.changes
    assert sent["title"] == "Roll back: candidate of route"
    assert sent["message"].splitlines() == [
        "candidate is worse on resolved: 20.0%, and 70.0% for control.",
        "The flag is unchanged; ai_platform decides.",
        "https://pages/route",
    ]


def test_a_win_with_an_open_guardrail_is_announced_as_a_choice(release):
    release.readout["reasons"] = [{"variation": "candidate", "rule": "open_guardrail", "text": "Cost is open."}]
    assert release.goes("keep_control") == ["keep_control"]
    assert release.told[0].detail.startswith("Your choice")
