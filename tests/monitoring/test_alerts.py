"""Each alert has cases in which it fires and does not fire, and a chapter that says what to do."""

import re
from pathlib import Path
from typing import Final

import pytest
import yaml

from export.metrics import EXPORT_METRICS
from operations.relay.metrics import RELAY_METRICS
from pipeline.telemetry.metrics import METRICS
from readout.show.web.manual import manual_page
from responder.respond.metrics import RESPONDER_METRICS
from tests.support.deployment.prometheus import ALERTS, RULES, PrometheusMissing, promtool, sixty_times_faster
from tests.support.pages import docs
from tests.support.requirements import missing

pytestmark = pytest.mark.slow

CASES: Final = [Path(__file__).with_name(name) for name in ("alerts.yml", "silence.yml")]
SERVER: Final = '{{ or $externalLabels.evidence_url "http://localhost:8080" }}'
PAGE: Final = docs("alerts")


@pytest.mark.nightly(except_for=["rules", "configuration"])
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(("check", "rules", "--lint-fatal", str(ALERTS)), id="rules"),
        pytest.param(("check", "config", str(ALERTS.with_name("prometheus.yml"))), id="configuration"),
        pytest.param(("test", "rules", *map(str, CASES)), id="cases"),
    ],
)
def test_promtool_finds_no_fault(arguments: tuple[str, ...]) -> None:
    try:
        answer = promtool(*arguments)
    except PrometheusMissing as absent:
        missing(str(absent))
    assert answer.returncode == 0, answer.stdout + answer.stderr


def test_each_alert_has_a_firing_and_a_non_firing_test_case() -> None:
    tests = [test for file in CASES for test in yaml.safe_load(file.read_text())["tests"]]
    looks = [look for test in tests for kind in ("promql_expr_test", "alert_rule_test") for look in test.get(kind, ())]
    seen = {True: set[str](), False: set[str]()}
    for look in looks:
        name = look.get("alertname") or re.findall(r'alertname="(\w+)"', look["expr"])[0]
        seen["exp_samples" in look or "exp_alerts" in look].add(name)
    assert seen == {True: RULES.keys(), False: RULES.keys()}


def test_each_alert_has_a_runbook_with_its_meaning_and_commands() -> None:
    chapters = dict(re.findall(r"^## (Evidence\w+)\n\n(.*?)(?=^##|\Z)", PAGE, re.MULTILINE | re.DOTALL))
    assert list(chapters) == list(RULES)
    for alert, rule in RULES.items():
        assert rule["annotations"]["runbook_url"] == f"{SERVER}/docs/alerts.md#{alert.lower()}"
        assert f'id="{alert.lower()}"' in manual_page("alerts")
        meaning, steps = chapters[alert].split("\n\n", 1)
        assert meaning
        assert re.search(r"^\d\. .*`(evidence|curl|df|du) ", steps, re.MULTILINE), alert


def test_alerts_use_existing_metrics() -> None:
    used = {name for rule in RULES.values() for name in re.findall(r"\bevidence_\w+", rule["expr"])}
    assert used <= METRICS.keys() | RELAY_METRICS.keys() | RESPONDER_METRICS.keys() | EXPORT_METRICS.keys()


def test_each_alert_about_a_flag_has_its_owner() -> None:
    for alert, rule in RULES.items():
        assert ("evidence:flag:owner" in rule["expr"]) == ("flag_key" in rule["annotations"]["summary"]), alert


def test_no_alert_needs_an_owner_to_fire() -> None:
    join = " * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner) or on (flag_key) "
    for alert, rule in RULES.items():
        if "evidence:flag:owner" in rule["expr"]:
            with_owner, _, without_owner = " ".join(rule["expr"].split()).partition(join)
            assert with_owner == without_owner, alert


def test_each_selector_names_its_metric() -> None:
    """Google's managed Prometheus refuses any other selector."""
    rules = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
    assert [rule["expr"] for rule in rules if re.search(r"__name__|(?<!\w)\{", rule["expr"])] == []


def test_each_alert_has_a_severity() -> None:
    assert {rule["labels"]["severity"] for rule in RULES.values()} == {"page", "ticket"}


def test_alert_durations_can_be_shortened_for_tests() -> None:
    assert sixty_times_faster("rate(a[5m]) > 300\nfor: 1d\nfor: 30s") == "rate(a[5s]) > 300\nfor: 1440s\nfor: 1s"
