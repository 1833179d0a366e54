"""An outage among excluded customers warns and names the segment. Excluded users of a candidate are testers."""

import json
from contextlib import closing

import numpy as np
import pytest

from contracts.durations import HOUR, SECOND
from contracts.flags import load_contract
from contracts.times import format_time
from signals.backtest import backtest, read_history
from signals.evaluation.windows import WindowEvaluator
from signals.explanation import explain_signal
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from signals.store import SignalStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import NOON, Lab
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.traffic import MINUTE, START, events
from unit_metrics.views import connect

GROSS = "gross_harm: {unusable: true}"
RULES = GROSS + ", unanswered: {failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}"
ONSET = START + 30 * MINUTE


def flag(assignment="exclusions: [{plan: enterprise}]", retired="", rules=RULES):
    text = f"""\
flag:
  key: route
  type: string
  variations: {{old: a, control: b, candidate: c}}
  assignment: {{unit: user, {assignment}}}
  retired: [{retired}]
experiment:
  key: test
  allocation: {{control: 0.5, candidate: 0.5}}
  rollbackWhen: {{{rules}}}
"""
    return load_contract(text, "route.yaml")


class Worker:
    """An hour of traffic. Every fifth request is of eight enterprise users, whose requests fail for 15 minutes."""

    def __init__(self, variation="control", mark="failed"):
        number = np.arange(600)
        time = START + number * 6 * SECOND
        is_enterprise = number % 5 == 0
        exposures = events(
            kind="exposure",
            event="exposed",
            flag_key="route",
            event_time=time,
            unit_id=np.where(is_enterprise, number % 40, number).astype(str),
            variation=np.where(is_enterprise, variation, np.where(number % 2, "candidate", "control")),
            attributes=[{"plan": "enterprise" if is_excluded else "free"} for is_excluded in is_enterprise],
            segments=[["regulated" if is_excluded else "public"] for is_excluded in is_enterprise],
            **{mark: is_enterprise & (time >= ONSET) & (time < ONSET + 15 * MINUTE)},
        )
        self.lake = Lake(exposures)
        self.store = SignalStore(self.lake.storage)
        self.evaluator = WindowEvaluator(
            self.lake.storage,
            self.store,
            topics=lambda: self.lake.topics(self.now),
            clock=lambda: self.now,
            out_of_orderness=0,
        )

    def signals(self, contract, minutes_after_onset):
        self.now = ONSET + minutes_after_onset * MINUTE
        for partition in range(PARTITIONS):
            self.lake.checkpoint(partition, self.now)
        [*self.evaluator.evaluate([contract])]
        assert self.evaluator.problems == {"route": ""}
        return self.store.all()


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("contract", "variation", "mark", "segment"),
    [
        (flag(), "control", "failed", "plan=enterprise"),
        (flag(), "control", "cancelled", "plan=enterprise"),
        (flag(retired="old, control"), "control", "failed", "plan=enterprise"),
        (flag(retired="old"), "old", "failed", "plan=enterprise"),
        (flag(), "old", "failed", "plan=enterprise"),
        (flag(rules=GROSS), "control", "failed", "plan=enterprise"),
        (flag("exclusions: [staff, regulated]"), "control", "failed", "regulated"),
        (flag("eligibleSegment: public"), "control", "failed", "outside public"),
    ],
    ids=["test", "hang", "finished", "later release", "old route", "only gross harm", "named", "not eligible"],
)
def test_an_outage_of_excluded_customers_warns_within_ten_minutes(contract, variation, mark, segment):
    [signal] = Worker(variation, mark).signals(contract, 8)
    assert (signal.severity, signal.variation, signal.segment, signal.ended) == ("warning", variation, segment, None)
    assert signal.summary.startswith(f"in the excluded segment {segment}, 100% of the requests of")


def test_testers_of_the_candidate_raise_no_signal():
    assert Worker("candidate").signals(flag(), 10) == []


@pytest.mark.parametrize(("finished_at", "segments"), [(START, ["plan=enterprise"]), (ONSET + HOUR, [])])
def test_excluded_users_of_the_winner_are_customers_once_the_release_is_finished(finished_at, segments):
    contract = load_contract(f"{flag().text}  states: [{{state: cleanup, from: '{format_time(finished_at)}'}}]\n", "f")
    assert [signal.segment for signal in Worker("candidate").signals(contract, 10)] == segments


def test_the_warning_stays_open_until_the_segment_recovers():
    worker = Worker()
    assert [signal.ended for signal in worker.signals(flag(), 8)] == [None]
    assert [signal.ended for signal in worker.signals(flag(), 15)] == [None]
    [signal] = worker.signals(flag(), 30)
    assert signal.ended > ONSET + 15 * MINUTE


def test_the_warning_ends_when_its_exclusion_is_removed():
    worker = Worker()
    worker.signals(flag(), 8)
    [warning] = [signal for signal in worker.signals(flag("exclusions: [staff]"), 9) if signal.segment]
    assert warning.ended is not None


@pytest.mark.slow
def test_a_backtest_shows_the_warning_and_its_query_counts_only_the_segment(tmp_path):
    contract = flag()
    storage, lab = LocalStorage(tmp_path), Lab(contracts=(contract,))
    open_lake(storage, lambda: "lake")
    for second in range(240):
        plan = ("free", "enterprise")[second % 2]
        exposure = {"flagKey": "route", "unitId": f"unit_{second}", "variation": "control", "event": "exposed"}
        exposure |= {"timestamp": format_time(NOON + second * SECOND), "assignmentUnit": "user"}
        exposure |= {"attributes": {"plan": plan}, "failed": plan == "enterprise"}
        lab.publish("exposures", json.dumps(exposure).encode())
    writer = lab.writer(storage)
    lab.read(writer, "exposures", most=241, at_end=True)
    lab.checkpoint(writer, close=False)

    detectors = detectors_of(contract)
    report = backtest(detectors, read_history(tmp_path, detectors, contract.version, NOON, NOON + HOUR))
    [signal] = [Signal.model_validate(fired) for rule in report["rules"] for fired in rule["fired"]]
    with closing(connect(tmp_path)) as connection:
        rows = connection.sql(explain_signal(tmp_path, signal)["query"]).fetchall()
    assert rows == [("control", signal.evidence.numbers["units"], 1)]
