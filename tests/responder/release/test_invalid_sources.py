"""While the relay cannot use a source file, no candidate gets more users by itself, and rollbacks go on."""

import pytest

from contracts.durations import HOUR, MINUTE
from readout.show.live_words import describe_protection
from sinks.worker_reports import RelayReport, RulesReport, write_report
from tests.support.flag_services.splits import FlagdFlag
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import START, Rehearsal

pytestmark = pytest.mark.slow


class RelayedRelease(Rehearsal):
    """A release whose worker reports on a relay."""

    invalid_files = ("safety.yaml",)

    def run(self, minutes):
        for _ in range(minutes):
            now = self.now + MINUTE
            relay = RelayReport("tickets", now, invalid_files=self.invalid_files, invalid_since=START)
            rules = [RulesReport(self.flag.key, "window", now, since=START)]
            write_report(self.storage, worker_report(now, relay=relay, rules=rules))
            self.process.health.refresh(now)
            self._last_readout = None, None
            self.respond(1)


@pytest.fixture
def release(tmp_path):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = RelayedRelease(tmp_path, flag, "canary: 5%, test: 14d, automatic: [canary, ab, expand]")
        release.serve(hours=1, users=10)
        yield release


def test_an_automatic_step_waits_until_the_source_file_is_corrected(release):
    release.run(3)
    assert (release.steps, release.flag.served()) == ([], set())
    readout = release.readout()
    assert readout.pipeline_problem.title == "The relay cannot use safety.yaml"
    assert "guarded only" not in describe_protection(readout.protection, readout.now, readout.pipeline_problem)

    release.invalid_files = ()
    release.run(3)
    assert release.flag.served()


def test_a_person_can_take_the_step_and_harm_is_still_rolled_back(release):
    release.run(1)
    release.advance(why="the file feeds another flag")
    release.run(3)
    assert release.flag.served()

    release.raise_signal()
    release.now += 2 * HOUR  # an old signal needs rules that have just been evaluated
    release.run(2)
    assert (release.steps[-1][0], release.flag.served()) == ("stop", set())
