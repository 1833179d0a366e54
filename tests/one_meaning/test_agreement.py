"""All outputs agree about the same events, and a close changes none of them."""

from collections import defaultdict
from contextlib import closing
from statistics import fmean

import pytest

from contracts.durations import HOUR
from contracts.times import to_microseconds
from readout.decide.readout import readout
from readout.observe.lake import observe
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from sinks.committing.lineage import newest_manifests
from tests.support.exported_tables import Exported
from tests.support.metrics.billing import METRICS, BilledService
from tests.support.metrics.seeds import meaning_seeds
from tests.support.readout.releases import BEGIN, MINUTE, at, row
from tests.support.signals.example import SIGNAL
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

START = to_microseconds(BEGIN)
IS_CANDIDATE = "variation = 'candidate'"
TOTALS = "count(*), count_if({fallback}), sum(cost)"


@pytest.fixture(scope="module", params=meaning_seeds(1))
def service(request, tmp_path_factory):
    """Give a service with the answers of all outputs about its candidate, before and after its windows close."""
    service = BilledService(tmp_path_factory.mktemp("lake"), request.param)
    play = service.play
    detectors = detectors_of(play.contract())
    in_worker = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, START)
    with closing(connect(play.root, flag="route", flag_views=False)) as lake:
        service.in_worker = ask_rules(lake, in_worker, "worker")

    service.open = ask_all(play, tmp_path_factory.mktemp("open"))
    assert play.ask("SELECT count(*) FROM facts") == [(0,)]
    play.work()
    assert play.ask("SELECT count(*) FROM facts") == [(60,)]
    service.closed = ask_all(play, tmp_path_factory.mktemp("closed"))
    return service


def ask_all(play, folder):
    """Return each answer by its subject and by the output that gives it."""
    (exported := Exported(play, folder)).run()
    detectors = detectors_of(play.contract())
    history = read_history(play.root, detectors, play.contract().version, 0, START + 2 * HOUR).observations
    observed = observe(play.root, "route", at(200 * MINUTE))
    now = observe(play.root, "route", at(55 * MINUTE)).right_now.whole_hour["candidate"]
    means = ", ".join(f"avg({name})" for name in METRICS)

    with closing(connect(play.root, flag="route")) as lake:
        answers = ask_rules(lake, {rule: history[rule.name] for rule in detectors}, "backtest")
        for view in ("comparison_route", "units_route"):
            values = lake.sql(f"FROM {view} SELECT {means} WHERE {IS_CANDIDATE}").fetchall()[0]
            answers |= {(name, view): value for name, value in zip(METRICS, values, strict=True)}
        events = lake.sql('FROM events_once SELECT topic, "offset", "values" ORDER BY 1, 2').fetchall()

    def of_table(table, columns):
        [values] = exported.ask(f"FROM {table} SELECT {columns} WHERE {IS_CANDIDATE}")
        return values

    result = readout(observed)
    exported_means = dict(exported.ask(f"FROM unit_metrics SELECT metric, avg(value) WHERE {IS_CANDIDATE} GROUP BY 1"))
    calls = "(FROM model_calls SELECT *, variations['route'] AS variation)"
    return answers | {
        **{(name, "readout"): row(result, name).value for name in METRICS},
        **{(name, "unit_metrics"): exported_means[name] for name in METRICS},
        ("totals", "requests"): of_table("requests", TOTALS.format(fallback="fallback_used")),
        ("totals", "right now"): (now.requests, now.fallbacks, now.cost * now.requests),
        ("usage", "requests"): of_table("requests", "sum(cost), sum(input_tokens)"),
        ("usage", "model_calls"): of_table(calls, "sum(cost), sum(input_tokens)"),
        ("counts", "units"): of_table("units", "sum(requests), sum(fallbacks), sum(retries)"),
        ("fallback rate", "readout"): observed.candidates["candidate"].calls.rates["fallback"].summary.value,
        ("events", "events_once"): repr(events),
    }


def ask_rules(lake, observations, source):
    answers = {}
    for rule, events in observations.items():
        if rule.name == "gross":
            requests = events.requests()
            requests = requests.at(requests.variation == 0)
            answers["totals", source] = len(requests.start), requests.fallback.sum(), requests.cost.sum()
            signal = SIGNAL.model_copy(update={"flag_key": "route"})
            signal = signal.with_evidence(since=START, until=START + HOUR, numbers={})
            totals = f"FROM requests SELECT {TOTALS.format(fallback='fallback')} WHERE {IS_CANDIDATE}"
            answers["totals", "query"] = lake.sql(f"{rule.harm_sql(signal)[0]} {totals}").fetchall()[0]
        else:
            watches = rule.watch(events, TimeRange(START + 2 * HOUR - HOUR // 12, START + 2 * HOUR))
            [signal] = (watch.signal(-1) for watch in watches if watch.variation == "candidate")
            answers[rule.name, source] = signal.evidence.numbers["mean"]
            answers[rule.name, "query"] = min(lake.sql(rule.query(signal)).fetchall())[2]
    return answers


def truth_of(service):
    """Return the right answers. Either copy of a purchase may count, so the readout stands for all outputs there."""
    requests = [request for request in service.requests if request.variation == "candidate"]

    def total(name):
        return sum(getattr(request, name) for request in requests)

    def mean_of_units(name, aggregate):
        by_unit = defaultdict(list)
        for request in requests:
            by_unit[request.unit].append(getattr(request, name))
        return fmean(map(aggregate, by_unit.values()))

    return {
        "spend": mean_of_units("cost", sum),
        "cost": mean_of_units("cost", fmean),
        "tokens": mean_of_units("tokens", max),
        "waited": mean_of_units("latency", fmean),
        "paid": service.open["paid", "readout"],
        "totals": (len(requests), total("fallback"), total("cost")),
        "usage": (total("cost"), total("tokens")),
        "counts": (len(requests), total("fallback"), total("retries")),
        "fallback rate": mean_of_units("fallback", fmean),
    }


def test_all_outputs_agree(service):
    truth = truth_of(service)
    answers = {key: answer for key, answer in (service.open | service.in_worker).items() if key[0] != "events"}
    assert answers == {(subject, output): pytest.approx(truth[subject], rel=1e-5) for subject, output in answers}


def test_a_close_changes_no_answer(service):
    assert service.closed == {key: pytest.approx(answer) for key, answer in service.open.items()}
