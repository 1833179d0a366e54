"""Before the first step of a release, the headline says whether that step can be taken."""

import pytest

from readout.show.headline import headline
from readout.show.web.overview import summarize
from readout.show.web.page import page
from sinks.worker_reports import RulesReport, write_report
from tests.support.flag_services.splits import FLAGS
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import Rehearsal


@pytest.mark.slow
def test_the_canary_can_start_once_events_arrive_and_not_during_an_outage(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag)
        release.work()
        assert headline(release.readout()) == "Waiting for events"

        release.serve(hours=0.01, users=1)
        assert "<h1>Events are arriving: the canary can start</h1>" in page(release.readout())

        release.expose(range(2, 30), "control", failed=True)
        release.work()
        assert "is failing" in headline(release.readout())
        assert "can start" not in page(release.readout())


@pytest.mark.slow
@pytest.mark.parametrize(("automatic", "needs_decision"), [("ab", True), ("canary", False)])
def test_the_overview_counts_a_first_step_that_waits_for_a_person(tmp_path, automatic, needs_decision):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, f"canary: 5%, test: 14d, automatic: [{automatic}]")
        release.serve(hours=0.01, users=1)
        assert summarize(release.readout()).needs_decision == needs_decision


@pytest.mark.slow
def test_rules_that_need_a_control_are_inactive_before_and_after_the_first_event(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag)
        rules = "  rollbackWhen: {quality: {metric: solved, worseBy: 10%}, silence: {for: 20m}}\n"
        release.file.write_text(release.file.read_text() + rules)
        release.work()
        for users in (0, 1):
            release.serve(hours=0.01, users=users)
            reports = [RulesReport(flag.key, "window", release.now, since=release.now)]
            write_report(release.storage, worker_report(release.now, rules=reports))
            assert release.readout().protection.rules == ["silence"]
