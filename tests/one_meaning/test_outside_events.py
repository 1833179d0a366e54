"""Which events without a flag count for a flag, in every reader. Each user has a story, and a sum for each `about`."""
# ruff: noqa: S608 - our own queries

import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE, VERSION_MARKER
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.kinds import detectors_of
from signals.unit_values.query import UnitSelection, units_sql
from signals.unit_values.timeline import MetricTimeline
from sinks.committing.lineage import newest_manifests
from tests.support.exported_tables import Exported
from tests.support.readout.releases import BEGIN, MINUTE, Play, metric, row
from tests.support.readout.units import read_unit_path

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

START = to_microseconds(BEGIN)
MARK = {"attributes": {UNASSIGNED_ATTRIBUTE: "true"}}
OWN, OTHER = {"userRequestId": "own"}, {"userRequestId": "other"}
CORRECTED = {"amount": 10, VERSION_MARKER: 1}
ABOUT = {"undeclared": {}, "of_request": {"about": "request"}, "of_unit": {"about": "unit"}}
STORIES = {  # the fields of each payment, and the sums in the order of `ABOUT`
    "no request": ([{}], (1, 1, 1)),
    "the flag's request": ([OWN], (1, 1, 1)),
    "the flag's trace": ([{"traceId": "traced"}], (1, 1, 1)),
    "another request": ([OTHER], (1, 0, 1)),
    "another trace": ([{"traceId": "other"}], (1, 0, 1)),
    "another request of the flag's trace": ([OTHER | {"traceId": "traced"}], (1, 0, 1)),
    "another user's request": ([{"userRequestId": "of control"}], (1, 0, 1)),
    "marked": ([OTHER | MARK], (0, 0, 1)),
    "marked in the flag's trace": ([MARK | {"traceId": "traced"}], (0, 0, 1)),
    "marked by a judge's run": ([OWN | MARK], (1, 1, 1)),
    "judged, and corrected by the user's ID": ([OWN | MARK, CORRECTED], (10, 10, 10)),
    "marked and hedged": ([MARK], (0, 0, 1)),
    "marked beside a flag": ([OWN | {"flagKey": "route", "variation": "candidate"}, MARK | {"amount": 4}], (1, 1, 5)),
    "corrected by its run": ([OTHER | MARK, OTHER | MARK | CORRECTED], (0, 0, 10)),
    "marked, and corrected by the user's ID": ([OTHER | MARK, CORRECTED], (0, 0, 10)),
    "marked, and corrected with its request": ([OTHER | MARK, OTHER | CORRECTED], (0, 0, 10)),
    "outside, and corrected by the user's ID": ([OTHER, CORRECTED], (10, 0, 10)),
    "inside, and corrected by the user's ID": ([OWN, CORRECTED], (10, 10, 10)),
    "its request is corrected": ([OTHER, OWN | CORRECTED], (10, 10, 10)),
}
SOURCES = {
    "payments": metric("amount", "mean", "sum", "increase", event="paid", missing=0),
    "bills": metric("estimatedCost", "mean", "sum", "decrease", event="ai_model_call", missing=0),
}


def expected(name):
    return {user: sums[[*ABOUT].index(name)] for user, (_, sums) in STORIES.items()}


@pytest.fixture(scope="module", params=SOURCES)
def play(request, tmp_path_factory):
    source = SOURCES[request.param]
    play = Play(
        tmp_path_factory.mktemp("outside"),
        metrics={name: source | about for name, about in ABOUT.items()},
        primaryMetric="undeclared",
        guardrailMetrics=[],
        attributes=["locale"],
        rollbackWhen={name: {"metric": name, "above": 9, "window": "1d"} for name in ABOUT},
    )
    for number, (user, (payments, _)) in enumerate(STORIES.items()):
        play.expose(number * MINUTE / 100, user, "candidate", traceId="traced", **OWN)
        play.expose(number * MINUTE / 100, f"control {number}", "control", userRequestId="of control")
        for payment in payments:
            fields = {"event": source["event"], "eventId": "a", "amount": 1} | payment
            fields[source["field"]] = fields.pop("amount")
            play.send("outcomes", MINUTE, user, fields.pop("variation", None), **fields)
    play.expose(1, "control 0", "control")
    play.work()
    return play


@pytest.mark.parametrize("name", ABOUT)
def test_readout_and_views(play, name):
    assert row(play.read(), name).value == pytest.approx(sum(expected(name).values()) / len(STORIES))
    for view in ("units_route", "comparison_route"):
        values = play.ask(f"SELECT unit_id, {name} FROM {view} WHERE variation = 'candidate'")
        assert dict(values) == expected(name)


def test_rules_and_their_queries(play):
    contract = play.contract()
    detectors = detectors_of(contract)
    live = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, START)
    history = read_history(play.root, detectors, contract.version, 0, START + 2 * DAY).observations
    for detector in detectors:
        for observations in (live[detector], history[detector.key]):
            timeline = MetricTimeline(contract, detector.metric, observations)
            entries = timeline.first_entries(START)
            values = entries.values(entries.between(START, START + DAY, [0]), START + DAY).total
            assert dict(zip(STORIES, values, strict=True)) == expected(detector.name)

        units = units_sql(contract, detector.metric, UnitSelection("entries", START, START + DAY, START + DAY))
        by_user = play.ask(f"{units} SELECT unit_id, value FROM units WHERE variation = 'candidate'")
        assert dict(by_user) == expected(detector.name)


def test_facts_claim_no_zero_that_marked_feedback_may_contradict(tmp_path):
    metrics = {name: SOURCES["payments"] | ABOUT[name] for name in ("undeclared", "of_unit")}
    play = Play(tmp_path / "lake", metrics=metrics, primaryMetric="undeclared", guardrailMetrics=[])
    play.expose(0, "ada", "candidate", **OWN)
    play.send("outcomes", MINUTE, "ada", None, event="paid", amount=1, **OWN, **MARK)
    play.expose(1, "bob", "control")
    play.work()
    (exported := Exported(play, tmp_path / "tables")).run()
    query = "SELECT metrics FROM facts WHERE unit_id = 'ada'"
    assert play.ask(query) == exported.ask(query) == [({},)]


@pytest.mark.parametrize("user", ["another trace", "marked by a judge's run", "marked, and corrected by the user's ID"])
def test_the_units_page(play, user):
    [under_flag] = read_unit_path(play.root, user).flags
    sums = {name: expected(name)[user] for name in ABOUT}
    assert {each.name: each.value for each in under_flag.metrics} == sums
    assert {each.name: len(each.records) for each in under_flag.metrics} == {name: sums[name] > 0 for name in ABOUT}
    assert ("outside this flag" in under_flag.why) == (0 in sums.values())


def test_exported_tables_keep_the_mark_beside_a_list_of_attributes(play, tmp_path):
    (exported := Exported(play, tmp_path)).run()
    for name in ABOUT:
        query = f"FROM unit_metrics SELECT unit_id, value WHERE variation = 'candidate' AND metric = '{name}'"
        assert dict(exported.ask(query)) == expected(name)
    assert exported.ask("FROM events_once SELECT attributes WHERE unit_id = 'marked' AND kind = 'outcome'") == [
        (MARK["attributes"],)
    ]
