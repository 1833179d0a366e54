"""A candidate that is worse than control is found, and one that only looks worse is not."""

import json
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.comparison_alarms import FLAG, Release, detector_of, fires, hours_to_signal, traffic
from contracts.durations import DAY, HOUR, MINUTE
from contracts.errors import StorageUnavailable
from contracts.flags import load_contract
from signals.backtest import backtest, read_history
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.recent import RecentEvents
from signals.explanation import explain_signal
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.store import SignalStore
from signals.unit_values.observations import EXPOSED, EventArrays, concatenate
from signals.unit_values.timeline import MetricTimeline
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline import lab
from tests.support.signals.traffic import START, contract_with, events
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.views import connect

pytestmark = pytest.mark.nightly


def rng(seed=1):
    return np.random.default_rng(seed)


def signals_of(detector, seen, until):
    return [
        *{
            signal.id: signal for signal in find_signal_changes(detector, seen, TimeRange(0, until, max_looks=150), {})
        }.values()
    ]


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["solved", "cost", "latency"])
@pytest.mark.parametrize("split", [0.05, 0.5])
def test_gross_harm_is_found_within_hours(metric, split):
    assert hours_to_signal(Release(metric, split, harm=10, per_minute=100), rng()) < 3


@pytest.mark.slow
def test_harm_is_found_after_five_healthy_days():
    assert hours_to_signal(Release(harm=4, onset=5 * DAY), rng()) < 16


@pytest.mark.slow
@pytest.mark.parametrize(
    "release",
    [
        Release(split=None, has_outage=True, per_minute=5),
        Release("latency", split=None, has_outage=True, per_minute=5),
        Release(good_delay=30),
        Release(bad_delay=30),
        Release(bad_delay=0.01),
        Release("cost", bad_delay=0.01),
        Release(harm=-4),
        Release("latency", good_delay=12),
    ],
    ids=["outage", "slow outage", "late successes", "late failures", "early failures", "early costs", "better", "lost"],
)
def test_a_candidate_that_is_no_worse_raises_no_signal(release):
    assert not fires(release, rng(), 7 * DAY if release.has_outage else DAY)


@pytest.mark.slow
def test_many_calls_of_few_users_are_not_independent_evidence():
    assert not any(fires(Release("cost", returning=1, regulars=12), rng(seed), 12 * HOUR) for seed in range(10))


def purchases(candidate_delay, candidate_share=0.5):
    """Return two days of units, of which half buy something, in control after a minute."""
    unit = np.arange(20_000)
    time, variation = unit * (2 * DAY // len(unit)), unit % 2
    buys = rng().random(len(unit)) < np.where(variation == 0, candidate_share, 0.5)
    bought = EventArrays(time + np.where(variation == 0, candidate_delay, MINUTE), unit, variation, np.ones(len(unit)))
    return concatenate([EventArrays(time, unit, variation, np.full(len(unit), EXPOSED)), bought.at(buys)])


@pytest.mark.slow
def test_a_rule_waits_for_the_end_of_the_metric_window_if_an_absent_event_means_harm():
    metric = "    bought: {event: done, kind: proportion, aggregate: happened, window: 6h, goal: increase}\n"
    text = FLAG.replace("  rollbackWhen:", f"{metric}  rollbackWhen:") + "    r: {metric: bought, worseBy: 10%}"
    [detector] = detectors_of(load_contract(text, "f"))
    assert signals_of(detector, purchases(5 * HOUR), DAY) == []
    [signal] = signals_of(detector, purchases(MINUTE, 0.2), DAY)
    assert 6 * HOUR < signal.time < 8 * HOUR


@pytest.mark.slow
def test_a_signal_ends_at_a_rollback_and_harm_after_the_restart_raises_the_next():
    seen = traffic(Release(harm=10, per_minute=200), 8 * HOUR, rng())
    is_paused = (seen.time > 3 * HOUR) & (seen.time < 4 * HOUR) & (seen.variation == 0)
    first, second = signals_of(detector_of("solved"), seen.at(~is_paused), 8 * HOUR)
    assert first.time < 3 * HOUR < first.ended <= 3 * HOUR + 15 * MINUTE
    assert (second.time > 4 * HOUR, second.ended) == (True, None)


@pytest.mark.slow
def test_a_signal_ends_when_the_candidate_has_recovered():
    harmful = traffic(Release(harm=10), 6 * HOUR, rng())
    healthy = traffic(Release(), 30 * HOUR, rng(2))
    seen = concatenate([harmful, replace(healthy, time=healthy.time + 6 * HOUR)])
    [signal] = signals_of(detector_of("solved"), seen, 36 * HOUR)
    assert signal.time < 6 * HOUR < signal.ended


def test_a_unit_gets_its_value_from_its_own_readings_in_its_metric_window():
    rows = [
        (5 * MINUTE, 1, 0, EXPOSED),
        (5 * MINUTE - 2_000_000, 1, 0, 1),  # from a clock that is behind
        *[(6 * MINUTE, 1, ANY_VARIATION, 2)] * 2,  # sent twice
        (7 * MINUTE, 1, 0, EXPOSED),
        (8 * MINUTE, 1, 1, 100),  # of another variation
        (25 * HOUR, 1, 0, 100),  # after the window
        (6 * MINUTE, 2, ANY_VARIATION, 100),  # never exposed
        (9 * MINUTE, 3, 1, EXPOSED),
    ]
    seen = EventArrays(*map(np.array, zip(*rows, strict=True)))
    seen.key = seen.time + seen.unit
    detector = detector_of("cost")
    np.testing.assert_equal(values_at(2 * DAY, seen, detector.metric), [3, 0])
    [watch] = detector.watch(seen, TimeRange(10 * MINUTE, 20 * MINUTE))
    assert watch.units.tolist() == [0, 1]


def values_at(time, seen, metric):
    entries = MetricTimeline(detector_of("cost").contract, metric, seen).repeated_entries()
    return entries.values(entries.between(0, time, [0, 1]), time).total


def test_a_unit_that_returns_keeps_the_whole_window_of_a_retention_metric():
    retention = "{event: done, kind: proportion, aggregate: happened, after: 1d, window: 7d, goal: increase}"
    metric = load_contract(FLAG.replace("  rollbackWhen:", f"    back: {retention}"), "f").metric("back")
    unit = rng().integers(0, 2**31, 100)
    visits = [(0, EXPOSED), (MINUTE, 1.0), (5 * DAY, EXPOSED), (5 * DAY + MINUTE, 1.0)]
    seen = [EventArrays(np.full(100, time), unit, np.zeros(100, int), np.full(100, value)) for time, value in visits]
    assert values_at(7 * DAY, concatenate(seen), metric).tolist() == [1] * 100


def test_only_units_that_were_assigned_at_random_are_compared():
    [detector] = detectors_of(contract_with("quality: {metric: resolved, worseBy: 0.03}"))
    segments = [None, ["paid_support_chat"], ["free"], ["paid_support_chat", "incident_accounts"], None]
    times = [START, START + 1, START + 2, START + 3, START - 1]  # the canary begins at START
    exposures = events(
        kind="exposure", event="x", unit_id="u", variation="control", event_time=times, segments=segments
    )
    assert MetricTimeline(
        detector.contract, detector.metric, detector.observe(pa.table(exposures))
    ).tested_exposures.time.tolist() == [
        START,
        START + 1,
    ]


class Workers:
    """A lake whose windows close after five minutes."""

    def __init__(self, home, *, names_flag=False):
        self.home, self.names_flag = home, names_flag
        self.text = lab.FLAG.replace("24h", "5m") + "  rollbackWhen:\n    quality: {metric: resolved, worseBy: 0.03}\n"
        self.contract = lab.contract(self.text)
        self.storage = LocalStorage(home)
        open_lake(self.storage, lambda: "lake")
        self.lab = lab.Lab(contracts=(self.contract,), lateness=0)
        self.writer = self.lab.writer(self.storage)
        self.restart()

    def restart(self):
        self.evaluator = ComparisonEvaluator(self.storage, SignalStore(self.storage), str(self.home))

    def serve(self, hour, pairs, unsolved, plan="team"):
        """Write pairs of units in the ten minutes from an hour on; so many more of the candidate's are unsolved."""
        for number in range(pairs):
            at = hour + number / pairs / 6
            for variation in ("control", "candidate"):
                unit = f"{variation} {at}"
                is_solved = number % 2 == 0 and not (variation == "candidate" and number < 2 * unsolved)
                trace = f"{variation}{number}"
                about = {"traceId": trace, "attributes": {"plan": plan, "customer": trace}}
                self.lab.publish("exposures", lab.exposure(unit, at, variation, **about))
                outcome = partial(lab.outcome, variation=variation) if self.names_flag else lab.unit_event
                self.lab.publish("outcomes", outcome(unit, at, resolved=is_solved))
        self.lab.read_all(self.writer)
        self.lab.checkpoint(self.writer, close=True)

    def evaluate(self, hour):
        return [*self.evaluator.evaluate([self.contract], lab.NOON + round((hour - 12) * HOUR))]


@pytest.mark.slow
def test_workers_backtest_and_query_see_outcomes_without_a_flag(tmp_path):
    workers = Workers(tmp_path)
    workers.serve(12, 100, 0)
    assert workers.evaluate(12.4) == []
    workers.serve(12.5, 200, 60)
    [signal] = workers.evaluate(13)
    assert signal.summary == (
        "resolved was 20.0% for 200 units of candidate in 30 minutes, and 50.0% for control; the margin is 3 points"
    )
    assert workers.evaluate(13.1) == []

    detectors = detectors_of(workers.contract)
    history = read_history(tmp_path, detectors, workers.contract.version, 0, lab.NOON + 2 * HOUR)
    [rule] = backtest(detectors, replace(history, until=signal.time))["rules"]
    assert [each["variation"] for each in rule["fired"]] == ["candidate"]
    with closing(connect(tmp_path)) as connection:
        rows = connection.sql(explain_signal(tmp_path, signal)["query"]).fetchall()
    assert rows == [("candidate", 200, pytest.approx(0.2)), ("control", 200, 0.5)]


def test_outcomes_count_once_when_they_come_late_and_their_files_are_merged(tmp_path):
    workers = Workers(tmp_path)
    workers.serve(12, 20, 0)
    recent, [detector] = RecentEvents(workers.storage), detectors_of(workers.contract)
    assert len(recent.read([workers.writer.base], [detector], lab.NOON)[detector]) == 80

    workers.lab.publish("outcomes", lab.unit_event("late", 12, resolved=True))
    workers.serve(13, 0, 0)
    assert len(recent.read([workers.writer.base], [detector], lab.NOON)[detector]) == 81
    merged = workers.lab.compactor(workers.storage).compact(workers.writer.base)
    assert any("unit_events" in str(name) for name in merged.replaced)
    assert len(recent.read([merged], [detector], lab.NOON)[detector]) == 81


@pytest.mark.parametrize(("route", "signals"), [("b", 1), ("c", 0)], ids=["same route", "new route"])
def test_evidence_of_earlier_days_survives_a_restart_but_not_a_new_route(tmp_path, route, signals):
    workers = Workers(tmp_path, names_flag=True)
    workers.serve(12, 200, 42)
    assert workers.evaluate(13) == workers.evaluate(38) == []

    workers.restart()
    workers.contract = lab.contract(workers.text.replace("modelRoute: b", f"modelRoute: {route}"))
    assert workers.evaluate(83) == []
    workers.serve(84, 200, 42)
    assert len(workers.evaluate(85)) == signals


@pytest.mark.parametrize(("edit", "signals"), [("measuredIn: EUR", 1), ("default: 0", 0)])
def test_a_rule_keeps_its_evidence_if_its_metric_only_gets_a_unit(tmp_path, edit, signals):
    workers = Workers(tmp_path, names_flag=True)
    workers.serve(12, 200, 42)
    assert workers.evaluate(13) == workers.evaluate(38) == []

    workers.restart()
    workers.contract = lab.contract(workers.text.replace("field: resolved", f"field: resolved, {edit}"))
    assert workers.evaluate(83) == []
    workers.serve(84, 200, 42)
    assert len(workers.evaluate(85)) == signals


@pytest.mark.parametrize("denied", ["read", "replace"])
def test_evidence_outlasts_a_lake_that_denies_its_file(tmp_path, monkeypatch, denied):
    workers = Workers(tmp_path, names_flag=True)
    workers.serve(12, 200, 42)
    allowed = getattr(LocalStorage, denied)

    def deny(storage, name, *data):
        if name.startswith("comparisons/"):
            raise StorageUnavailable("access denied")
        return allowed(storage, name, *data)

    workers.evaluate(13)
    if denied == "read":
        workers.evaluate(38)
        workers.restart()
    with monkeypatch.context() as patch:
        patch.setattr(LocalStorage, denied, deny)
        assert workers.evaluate(38.1) == []
    workers.evaluate(38.2)

    workers.restart()
    workers.serve(84, 200, 42)
    assert len(workers.evaluate(85)) == 1


def test_the_order_of_simultaneous_outcomes_does_not_favour_the_greater_value():
    unit, zeros = np.arange(2_000), np.zeros(2_000, np.int64)
    outcomes = [EventArrays(zeros + MINUTE, unit, zeros + ANY_VARIATION, zeros + value) for value in (0.0, 1.0)]
    seen = concatenate([EventArrays(zeros + MINUTE, unit, zeros, zeros + EXPOSED), *outcomes])
    assert 0.45 < values_at(2 * DAY, seen, detector_of("solved").metric).mean() < 0.55


def test_a_rule_keeps_its_evidence_if_both_routes_change_in_the_same_way(tmp_path):
    workers = Workers(tmp_path, names_flag=True)
    workers.serve(12, 200, 42)
    assert workers.evaluate(13) == workers.evaluate(38) == []

    workers.contract = lab.contract(workers.text.replace("promptVersion: p", "promptVersion: fixed"))
    assert workers.evaluate(83) == []
    workers.serve(84, 200, 42)
    assert len(workers.evaluate(85)) == 1


@pytest.mark.parametrize(("route", "signals"), [("b", 1), ("c", 0)], ids=["same route", "new route"])
def test_a_segment_rule_ignores_harm_from_the_previous_route(tmp_path, route, signals):
    workers = Workers(tmp_path)
    workers.serve(12, 200, 80)
    text = workers.text.replace("worseBy", "attribute: plan, segments: [team], worseBy")
    workers.contract = lab.contract(text.replace("modelRoute: b", f"modelRoute: {route}"))
    assert len(workers.evaluate(13)) == signals


@pytest.mark.parametrize("columns", ["unit: customer, columns: {unit: id, time: at", "columns: {trace: id"])
def test_a_rule_makes_no_progress_until_its_warehouse_table_can_be_read(tmp_path, caplog, columns):
    workers = Workers(tmp_path)
    workers.serve(12, 100, 0)
    workers.contract = lab.contract(
        workers.text.replace("event: done, field: resolved", f"table: t.csv, {columns}, value: v}}")
    )
    for hour in (13, 13.5):
        assert workers.evaluate(hour) == []
        [progress] = workers.evaluator.progress([workers.contract], lab.NOON + round((hour - 12) * HOUR))
        assert progress.evaluated_through == lab.NOON + HOUR
    assert "t.csv" in progress.problem
    assert caplog.text.count("cannot evaluate") == 1

    exposures = map(json.loads, workers.lab.logs["exposures"])
    rows = [f"{each['traceId']},{each['timestamp']},{each['variation'] == 'control'}" for each in exposures]
    (tmp_path / "t.csv").write_text("\n".join(["id,at,v", *rows]))
    [signal] = workers.evaluate(14)
    assert (signal.evidence.numbers["value"], signal.evidence.numbers["control"]) == (0, 1)


def test_a_small_segment_of_a_busy_flag_is_not_sampled(tmp_path):
    workers = Workers(tmp_path)
    workers.serve(12, 200, 0, plan="free")
    workers.serve(13, 20, 0)
    [detector] = detectors_of(
        lab.contract(workers.text.replace("worseBy", "attribute: plan, segments: [team], worseBy"))
    )
    recent = RecentEvents(workers.storage, max_events=200)
    seen = recent.read([workers.writer.base], [detector], lab.NOON + 3 * HOUR)[detector]
    assert (len(np.unique(seen.unit)), recent.one_in(detector)) == (40, [1, 1])


def test_reading_goes_on_when_files_were_replaced_since_the_snapshot(tmp_path):
    workers = Workers(tmp_path)
    workers.serve(12, 20, 0)
    outdated = workers.writer.base
    workers.serve(13, 20, 0)
    workers.storage.delete(*{segment.name for segment in outdated.segments} - workers.writer.base.state_file_names())
    [detector] = detectors_of(workers.contract)
    assert len(np.unique(RecentEvents(workers.storage).read([outdated], [detector], lab.NOON)[detector].unit)) == 80


def hourly_units(solved, pause=(0, 0)):
    """Return an hour with a unit per second and variation. `solved` gives the candidate's value for each second."""
    second = np.tile(np.arange(3_600), 2)
    is_control = np.arange(7_200) >= 3_600
    exposures = EventArrays(second * MINUTE // 60, np.arange(7_200), is_control * 1, np.full(7_200, EXPOSED))
    outcomes = replace(exposures, value=np.where(is_control, second % 10 < 7, solved(second)) * 1.0)
    is_served = is_control | (second < pause[0]) | (second >= pause[1])
    return concatenate([exposures.at(is_served), outcomes.at(is_served)])


def test_a_comparison_starts_over_after_a_rollback_by_another_rule():
    def solved(second):
        return (second >= 240) & (second % 10 < 7)

    detector = detector_of("solved")
    assert signals_of(detector, hourly_units(solved), HOUR)
    assert signals_of(detector, hourly_units(solved, pause=(240, 420)), HOUR) == []


def test_harm_that_returns_after_a_rollback_fires_a_comparison():
    [signal] = signals_of(detector_of("solved"), hourly_units(lambda second: second < 0, pause=(240, 420)), HOUR)
    assert signal.evidence.since >= 7 * MINUTE


def test_a_value_counts_after_ten_minutes_without_a_further_outcome():
    [signal] = signals_of(detector_of("solved"), hourly_units(lambda second: second < 0), HOUR)
    assert signal.time == 15 * MINUTE


def test_a_mean_of_booleans_is_stated_as_a_percentage():
    metric = "m: {event: done, field: ok, kind: mean, aggregate: mean, window: 1d, goal: increase}"
    [detector] = detectors_of(contract_with("worse: {metric: m, worseBy: 10%}", metric))
    [signal] = signals_of(detector, hourly_units(lambda second: second < 0), HOUR)
    assert signal.summary.startswith("m was 0.0% for ")
    assert " and 70.0% for control" in signal.summary


def test_all_comparisons_of_a_flag_share_one_percent_of_false_alarms():
    rules = "quality: {metric: resolved, worseBy: 0.03}\nspend: {metric: cost, worseBy: 10%}"
    assert [np.exp(each.log_evidence_threshold) for each in detectors_of(contract_with(rules))] == pytest.approx(
        [200] * 2
    )
