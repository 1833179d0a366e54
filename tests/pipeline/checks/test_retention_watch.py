"""Retention that is too short for a test is reported before it deletes anything, with a period that is enough."""

from dataclasses import replace

import pytest

from contracts.durations import DAY
from contracts.releases.steps import Split, Step
from contracts.times import to_microseconds
from operations.doctor.diagnosis import run_checks
from operations.doctor.findings import NotChecked
from pipeline.checks.retention_watch import RetentionWatch, known_shortfalls
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.retention_record import RetentionPolicy, record_policy, recorded_policy
from sinks.worker_reports import read_reports
from tests.support.doctor_traffic import examined, healthy, topics_of
from tests.support.readout.releases import COST, SOLVED, Play, at
from unit_metrics.experiments.retention_needs import find_shortfalls

OUTLASTS_FACTS = {
    "metrics": {
        "solved": SOLVED | {"aggregate": "mean", "kind": "mean", "window": "28d", "minimumWindow": "1d"},
        "cost": COST,
    },
    "factWindow": "1d",
}
MIDNIGHT = -to_microseconds(at(0)) % DAY / DAY
THREE_WEEKS = [("ab", MIDNIGHT), ("decision", MIDNIGHT + 21)]
PLAN = {"states": None, "release": {"canary": "5%", "test": "21d"}}


def time_of(day):
    return to_microseconds(at(MIDNIGHT + day))


def advice(play, day, *, events=None, facts=None, files=None):
    """Return the advised days by kind of rows, for retention periods in days."""
    policy = RetentionPolicy(events and events * DAY, facts and facts * DAY)
    manifests = newest_manifests(play.storage)
    shortfalls = find_shortfalls(
        policy, files or [play.contract()], ContractStore(play.storage), manifests, time_of(day)
    )
    return {shortfall.rows: shortfall.advised_days for shortfall in shortfalls}


@pytest.fixture
def play(tmp_path):
    return Play(tmp_path / "lake", states=THREE_WEEKS, **OUTLASTS_FACTS)


@pytest.mark.parametrize(("days", "expected"), [(24, {"events": 50, "facts": 50}), (25, {})])
def test_a_test_needs_its_length_its_metric_window_and_three_days(play, days, expected):
    assert advice(play, -5, events=days, facts=days) == expected
    assert advice(play, 21, events=days, facts=days) == expected


@pytest.mark.slow
def test_the_advised_period_is_enough_for_weeks_after_the_test(play):
    assert [day for day in range(48) if advice(play, day, events=50, facts=50)] == []


@pytest.mark.parametrize(("day", "is_awaited"), [(49, True), (50, False)])
def test_a_decision_is_awaited_for_four_weeks(play, day, is_awaited):
    assert bool(advice(play, day, events=30)) == is_awaited


def test_a_finished_test_needs_nothing(play):
    finished = play.contract(states=[*THREE_WEEKS, ("cleanup", 25)])
    assert advice(play, 26, events=7, files=[finished]) == {}


def test_a_decision_date_is_known_from_the_first_day(play):
    dated = play.contract(states=THREE_WEEKS[:1], decisionDate=at(MIDNIGHT + 21).date().isoformat())
    assert advice(play, 0, events=14, files=[dated]) == {"events": 50}


@pytest.mark.slow_variations
@pytest.mark.parametrize("states", [[("ab", MIDNIGHT)], [("canary", MIDNIGHT)], [("ab", -300)], []])
def test_a_test_without_an_end_is_warned_days_before_its_first_units_are_deleted(tmp_path, states):
    play = Play(tmp_path, states=states, **OUTLASTS_FACTS)
    play.traffic(MIDNIGHT, 4, 8)
    play.work()
    assert advice(play, 10, events=14) == {}
    assert advice(play, 11, events=14) == {"events": 40}


def test_the_canary_is_not_needed_once_the_test_has_begun(play):
    after_canary = play.contract(states=[("canary", -30), *THREE_WEEKS])
    assert advice(play, 1, events=25, files=[after_canary]) == {}


def test_a_release_plan_is_warned_before_its_first_step_and_during_its_test(play):
    plan = play.contract(**PLAN)
    assert advice(play, 0, events=14, files=[plan]) == {"events": 51}

    fields = {"flag_key": "route", "experiment_key": "first", "by": "ada", "version": plan.version}
    test = Step(number=1, kind="ab", split=Split.of(0.5), status="verified", approved_at=at(1), since=at(1), **fields)
    store = ContractStore(play.storage)
    store.save(plan)
    store.steps.append(test, ())
    assert advice(play, 2, events=14, files=[plan]) == {"events": 50}
    assert advice(play, 2, events=51, files=[plan]) == {}
    assert advice(play, 60, events=51, files=[plan]) != {}


@pytest.mark.parametrize("cause", [None, "added metric", "flagless event"])
def test_events_are_needed_unless_facts_store_every_metric(tmp_path, cause):
    play = Play(tmp_path, states=THREE_WEEKS)
    play.traffic(1, 3, 8)
    if cause == "added metric":
        play.edit(metrics={"solved": SOLVED, "cost": COST, "total": COST | {"aggregate": "sum"}})
    if cause == "flagless event":
        play.send("outcomes", 1.01, "u1", None, event="done", solved=True)
    play.work()
    assert advice(play, 3, events=7, facts=7).keys() == ({"events", "facts"} if cause else {"facts"})


def test_the_longest_advice_comes_first_and_is_enough_for_all_flags(play):
    longer = replace(play.contract(states=[("ab", MIDNIGHT), ("decision", MIDNIGHT + 60)]), flag_key="other")
    files = [play.contract(), longer]
    shortfalls = find_shortfalls(RetentionPolicy(7 * DAY), files, ContractStore(play.storage), [], time_of(0))
    assert [(shortfall.flag_key, shortfall.advised_days) for shortfall in shortfalls] == [("other", 89), ("route", 50)]
    assert advice(play, 0, events=89, files=files) == {}


def test_a_worker_logs_a_shortfall_once(play, caplog):
    watch = RetentionWatch(play.storage, RetentionPolicy(events=7 * DAY), lambda: time_of(1))
    watch.check()
    watch.check()
    [message] = caplog.messages
    assert message == (
        "Retention of 7 days is too short for the test of route: the events of its first units do not last until its "
        "decision. To keep them, set EVIDENCE_KEEP_EVENTS=50d or more on all workers, and restart them."
    )


def test_a_worker_that_cannot_record_its_periods_still_warns(play, caplog):
    (play.root / "workers").write_text("not a directory")
    RetentionWatch(play.storage, RetentionPolicy(events=7 * DAY), lambda: time_of(1)).check()
    assert "EVIDENCE_KEEP_EVENTS=50d" in caplog.text
    assert "cannot check or record the retention periods" in caplog.text


@pytest.mark.parametrize(("days", "is_warned"), [(7, True), (50, False), (None, False)])
def test_commands_without_settings_or_flag_files_follow_the_workers(play, tmp_path, days, is_warned):
    record_policy(play.storage, RetentionPolicy(events=3 * DAY))
    RetentionWatch(play.storage, RetentionPolicy(events=days and days * DAY), lambda: time_of(1)).check()
    assert bool(known_shortfalls(Settings(flags=tmp_path / "none"), play.storage, time_of(1))) == is_warned
    assert read_reports(play.storage) == []


def test_a_commands_own_settings_apply_until_workers_have_recorded_periods(play, tmp_path):
    settings = Settings(flags=tmp_path / "none", keep_events="7d")
    assert known_shortfalls(settings, play.storage, time_of(1)) != []
    record_policy(play.storage, RetentionPolicy(events=50 * DAY))
    assert known_shortfalls(settings, play.storage, time_of(1)) == []


def test_a_damaged_record_is_replaced(play):
    play.storage.replace("workers/retention.json", b"{")
    record_policy(play.storage, RetentionPolicy(facts=DAY))
    assert recorded_policy(play.storage) == RetentionPolicy(facts=DAY)


def test_the_doctor_names_the_setting_or_says_that_it_does_not_know(play, tmp_path):
    sample = examined(topics_of(healthy(units=10))).sample
    shortfalls = known_shortfalls(Settings(flags=tmp_path / "none", keep_facts="7d"), play.storage, time_of(1))
    findings = {finding.id: finding for finding in run_checks(replace(sample, short_retention=shortfalls)).findings}
    assert "EVIDENCE_KEEP_FACTS=50d" in str(findings["short_retention"].details)

    without_lake = run_checks(replace(sample, short_retention=None))
    assert any("retention" in seen for seen in without_lake.texts_of(NotChecked))


@pytest.mark.slow
@pytest.mark.parametrize(("days", "cuped", "expected"), [(38, True, {"events": 64}), (39, True, {}), (25, False, {})])
def test_events_from_before_the_release_must_last_as_its_history(tmp_path, days, cuped, expected):
    metrics = {"solved": SOLVED | {"window": "1d", "cuped": cuped}, "cost": COST | {"cuped": cuped}}
    play = Play(tmp_path, day=-30, states=[("offline", -30), *THREE_WEEKS], metrics=metrics)
    play.call(-20, "ada", "control")
    play.work()
    assert advice(play, 1, events=days) == expected
