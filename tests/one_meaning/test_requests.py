"""Rules, their queries, the readout, "Right now", exports and the doctor all find the requests that users made."""

from collections import Counter, defaultdict
from contextlib import closing
from operator import attrgetter
from statistics import fmean, median

import numpy as np
import pytest

from contracts.durations import HOUR, SECOND
from contracts.records import Record
from contracts.times import to_microseconds
from operations.audit.audit import audit
from readout.live_result import RequestSummary
from readout.observe.lake import observe
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from sinks.committing.lineage import newest_manifests
from tests.support.doctor_traffic import examined
from tests.support.exported_tables import Exported
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.auditing import topics_of, wrong
from tests.support.metrics.requests import FAULTS, RULES, DrawnRequests
from tests.support.metrics.seeds import meaning_seeds
from tests.support.readout.releases import BEGIN, MINUTE, at
from tests.support.signals.example import SIGNAL
from unit_metrics.kernel.requests import Ending
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

START = to_microseconds(BEGIN)
VARIATIONS = ("control", "candidate")


@pytest.fixture(scope="module", params=meaning_seeds(2))
def drawn(request, tmp_path_factory):
    drawn = DrawnRequests(tmp_path_factory.mktemp("lake"), request.param)
    play = drawn.play
    detectors = detectors_of(play.contract())
    in_worker = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, START)
    in_backtest = read_history(play.root, detectors, play.contract().version, 0, START + HOUR).observations
    drawn.rules = {rule.name: (rule, [in_worker[rule], in_backtest[rule.name]]) for rule in detectors}
    drawn.observed = observe(play.root, "route", at(58 * MINUTE))
    with closing(connect(play.root, flag="route", flag_views=False)) as drawn.connection:
        yield drawn


def rate(requests, name, *, in_rule=False):
    """Return the mean of the units' shares; for a rule on fallbacks, the share of units with any."""
    by_unit = defaultdict(list)
    for request in requests:
        by_unit[request.unit].append(request.ending in FAULTS if name == "fault" else getattr(request, name))
    return pytest.approx(fmean(map(max if in_rule and name == "fallback" else fmean, by_unit.values())), rel=1e-5)


def rows(requests, *names):
    return sorted(map(attrgetter(*names), requests))


@pytest.mark.parametrize("name", RULES)
def test_rules_on_rates_and_their_queries(drawn, name):
    rule, inputs = drawn.rules[name]
    for events in inputs:
        candidate, *_ = rule.watch(events, TimeRange(START + HOUR - 20 * SECOND, START + HOUR))
        signal = candidate.signal(-1)
        requests = [each for each in drawn.of("candidate") if START + each.start * SECOND >= signal.evidence.since]
        assert signal.evidence.numbers["share"] == rate(requests, name, in_rule=True)
    assert drawn.connection.sql(rule.query(signal)).fetchall()[0][2] == rate(requests, name, in_rule=True)


def test_the_rule_for_gross_harm(drawn):
    rule, inputs = drawn.rules["gross"]
    expected = [(each.start, Ending[each.ending.upper()], each.latency or 0, each.cost or 0) for each in drawn.requests]
    for events in inputs:
        seen = rule.requests(events, START)
        columns = (seen.start - START) / SECOND, seen.ending, np.nan_to_num(seen.latency), np.nan_to_num(seen.cost)
        assert sorted(zip(*columns, strict=True)) == sorted(expected)


@pytest.mark.parametrize(("column", "limit"), [("ending", None), ("latency", 20_500), ("cost", 3)])
def test_the_query_for_gross_harm(drawn, column, limit):
    rule, _ = drawn.rules["gross"]
    signal = SIGNAL.model_copy(update={"flag_key": "route"})
    signal = signal.with_evidence(since=START, until=START + HOUR, numbers={f"{column}_limit": limit} if limit else {})
    expected = [(each.unit, each.ending != "usable") for each in drawn.requests]
    if limit:
        usable = [each for each in drawn.requests if each.ending == "usable" and getattr(each, column)]
        expected = [(each.unit, getattr(each, column) > limit) for each in usable]
    query = f"{rule.harm_sql(signal)[0]} FROM units SELECT unit_id, value ORDER BY ALL"
    assert drawn.connection.sql(query).fetchall() == sorted(expected)


def test_the_readout(drawn):
    stats = drawn.observed.candidates["candidate"].calls
    for name, field in (("unanswered", "unanswered"), ("failure", "failed"), ("fallback", "fallback")):
        assert stats.rates[name].summary.value == rate(drawn.of("candidate"), field)
    for variation, sample in zip(VARIATIONS, stats.unusable.overall, strict=True):
        assert sample.summary.value == rate([each for each in drawn.of(variation) if each.reports_faults], "fault")


@pytest.mark.parametrize("variation", VARIATIONS)
def test_right_now(drawn, variation):
    requests = drawn.of(variation)
    assert drawn.observed.right_now.variations[variation] == RequestSummary(
        requests=len(requests),
        unanswered=sum(each.unanswered for each in requests),
        fallbacks=sum(each.fallback for each in requests),
        latency_ms=median(each.latency for each in requests if each.latency),
        cost=pytest.approx(fmean(each.cost for each in requests if each.cost)),
        **{fault: sum(each.ending == fault for each in requests) for fault in FAULTS},
    )


def test_the_export(drawn, tmp_path):
    (exported := Exported(drawn.play, tmp_path / "tables")).run()
    found = exported.ask("SELECT unit_id, attempts, latency_ms FROM requests")
    expected = map(attrgetter("unit", "attempts", "latency"), drawn.requests)
    assert Counter(found) == Counter(expected)


@pytest.mark.nightly
def test_metrics_in_facts_views_and_the_audit(drawn, tmp_path):
    play = DrawnRequests(tmp_path, drawn.seed).play
    play.expose(200 * MINUTE, "much later", "control")
    play.work()
    assert wrong(audit(play.storage, topics_of(play.lab))) == {}

    facts, *views = (
        dict(play.ask(f"FROM {view} SELECT unit_id, cost WHERE cost IS NOT NULL"))
        for view in ("metrics_route", "units_route", "comparison_route")
    )
    assert views == [facts, facts]

    # Steps are grouped by the call outcome alone. Without its latency, pauses may give other requests.
    costs = {each.unit: each.cost for each in sorted(drawn.requests, key=lambda each: each.cost or 0) if each.cost}
    assert facts == costs or (drawn.has_separate_latency and facts.keys() == costs.keys())


def test_the_doctor(drawn):
    logs = {
        topic: {0: [Record(offset, START // 1_000, 0, None, value, ()) for offset, value in enumerate(values)]}
        for topic, values in drawn.play.lab.logs.items()
    }
    [flag] = examined(MemoryReader(logs), [drawn.play.contract()], now=START + HOUR).sample.flags
    seen = [
        (last.unit, (last.time - START) / SECOND, not is_answered, fallback)
        for last, is_answered, fallback, *_ in flag.requests
    ]
    assert sorted(seen) == rows(drawn.requests, "unit", "start", "unanswered", "fallback")
