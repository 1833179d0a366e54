"""What on-call sees of an outage: one page from the real Alertmanager, and no green first row of the dashboard."""

import json
import re
import urllib.request
from datetime import UTC, datetime

import pytest
import yaml

from tests.support.deployment.dashboard import queries
from tests.support.deployment.prometheus import ALERTS, RULES, PrometheusMissing, alertmanager, promtool
from tests.support.pagers import serving_pager
from tests.support.requirements import missing
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ROUTES = (ALERTS.parents[1] / "alertmanager" / "alertmanager.yml").read_text()
FLAG = {"flag_key": "route"}
CANDIDATE, CONTROL = (FLAG | {"variation": name} for name in ("candidate", "control"))
OUTAGES = {
    "a dead worker": [("WorkerDown", {}), ("Unguarded", {"link": "worker"}), ("RulesBehind", FLAG), ("NotReady", {})],
    "a dead relay": [("Unguarded", {"link": "relay"}), ("RelayBehind", {})],
    "a dead responder": [("Unguarded", {"link": "responder"}), ("ResponderDown", {})],
    "a provider": [("RollbackSignal", CONTROL), ("ExcludedUsersFailing", CONTROL | {"segment": "plan=pro"})],
    "a bad deploy": [("RecordsRefused", FLAG), ("RecordsRefused", {"flag_key": "prompt"})],
    "a silent variation": [("VariationSilent", FLAG), ("RecordsRefused", FLAG), ("AllTopicsSilent", {})],
}
NEW_NEEDS = [
    (("MetricWithoutValues", FLAG), ("RollbackSignal", CANDIDATE)),
    (("ExcludedUsersFailing", CONTROL), ("RollbackSignal", CANDIDATE)),
    (("RollbackSignal", CANDIDATE | {"segment": "plan=pro"}), ("RollbackSignal", CANDIDATE)),
    (("RollbackSignal", CANDIDATE), ("RollbackSignal", CONTROL)),
    (("RollbackSignal", CANDIDATE), ("RollbackFailed", FLAG)),
    (("UnapprovedTraffic", FLAG), ("VariationSilent", FLAG)),
    (("TopicSilent", {}), ("WorkerDown", {})),
    (("RulesBehind", FLAG), ("ResponderDown", {})),
    (("RelayBehind", {}), ("Unguarded", {"link": "lake"})),
]


@pytest.fixture(scope="module")
def on_call(tmp_path_factory):
    """Yield the pager, and the address of an Alertmanager with the shipped routes, which waits only briefly."""
    configuration = yaml.safe_load(re.sub(r"(group_wait|group_interval): \w+", r"\1: 200ms", ROUTES))
    with serving_pager() as pager:
        configuration["receivers"][0]["pagerduty_configs"] = [{"routing_key": "key", "url": pager.url}]
        try:
            with alertmanager(tmp_path_factory.mktemp("alertmanager"), configuration) as url:
                yield pager, url
        except PrometheusMissing as absent:
            missing(str(absent))


def post(url, alerts, **fields):
    """Send alerts as Prometheus does, and return the groups of those that are neither resolved nor inhibited."""
    names = [(f"Evidence{name}", labels) for name, labels in alerts]
    body = [{"labels": {"alertname": name, **RULES[name]["labels"], **labels}, **fields} for name, labels in names]
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})  # noqa: S310
    urllib.request.urlopen(request, timeout=60).close()  # noqa: S310 - our own server
    with urllib.request.urlopen(f"{url}/groups?inhibited=false", timeout=60) as answer:  # noqa: S310
        return json.load(answer)


@pytest.mark.nightly
@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_opens_one_page_and_its_end_resolves_it(on_call, name):
    pager, url = on_call
    pager.history.clear()
    first, *later = OUTAGES[name]
    post(url, [first])
    until(lambda: pager.open, what="the page")

    post(url, later)
    until(lambda: len(post(url, [])) == 1, what="one group")

    post(url, [*later, first], endsAt=datetime.now(UTC).isoformat())
    until(lambda: not pager.open, what="the resolution")
    assert pager.history == ["urgent", "resolved"]


@pytest.mark.nightly
@pytest.mark.parametrize("alerts", NEW_NEEDS, ids=lambda alerts: f"{alerts[1][0]} after {alerts[0][0]}")
def test_a_new_need_pages_while_another_page_is_open(on_call, alerts):
    pager, url = on_call
    pager.history.clear()
    post(url, alerts[:1])
    until(lambda: pager.open, what="the first page")
    post(url, alerts[1:])
    until(lambda: len(pager.open) == 2, what="the second page")

    post(url, alerts, endsAt=datetime.now(UTC).isoformat())
    until(lambda: len(pager.history) == 4, what="the resolutions")
    assert pager.history == ["urgent", "urgent", "resolved", "resolved"]


@pytest.mark.parametrize(
    ("name", "owner", "receiver"),
    [
        ("RollbackFailed", "example_team", "example-team-page"),
        ("RecordsRefused", "example_team", "example-team-page"),
        ("RecordsLate", "example_team", "example-team-ticket"),
        ("RulesBehind", "example_team", "evidence-page"),
        ("RollbackFailed", "another_team", "evidence-page"),
    ],
)
def test_a_team_with_a_route_gets_the_alerts_about_its_flags(tmp_path, name, owner, receiver):
    try:
        with alertmanager(tmp_path, yaml.safe_load(ROUTES)) as url:
            until(lambda: post(url, [(name, FLAG | {"owner": owner})]), what="the group")
            assert [group["receiver"]["name"] for group in post(url, [])] == [receiver]
    except PrometheusMissing as absent:
        missing(str(absent))


def test_the_routes_name_existing_alerts():
    groups = re.findall(r'"Evidence\(?([\w|]+)\)?"', ROUTES)
    assert {f"Evidence{name}" for group in groups for name in group.split("|")} <= RULES.keys()


WORKER = {'up{job="evidence"}': 1, 'evidence_ready{job="evidence"}': 1}
RESPONDER = {'up{job="evidence-respond"}': 1, "evidence_responder_lag_seconds": 2}
FIRST_ROWS = [
    (WORKER | RESPONDER, 1, 0),
    ({'up{job="evidence"}': 0} | RESPONDER, 0, 1),
    (WORKER | RESPONDER | {'evidence_responder_late_links{link="service"}': 1}, 0, 0),
    (WORKER | {'up{job="evidence-respond"}': 0}, 0, 0),
    (WORKER, -1, 0),
    ({"another_metric": 1}, 0, None),
]
"""Series, and the values of "All flags guarded" (-1 is "Unknown") and "Workers not ready"."""


def test_the_first_row_says_whether_all_flags_are_guarded(tmp_path):
    expressions = dict(queries("1m"))

    def check(title, value):
        samples = [] if value is None else [{"labels": "{}", "value": value}]
        return {"expr": expressions[title], "eval_time": "0m", "exp_samples": samples}

    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": str(value)} for name, value in series.items()],
            "promql_expr_test": [check("All flags guarded", guarded), check("Workers not ready", not_ready)],
        }
        for series, guarded, not_ready in FIRST_ROWS
    ]
    (tmp_path / "row.yml").write_text(yaml.safe_dump({"tests": tests}))
    try:
        answer = promtool("test", "rules", str(tmp_path / "row.yml"))
    except PrometheusMissing as absent:
        missing(str(absent))
    assert answer.returncode == 0, answer.stdout + answer.stderr
