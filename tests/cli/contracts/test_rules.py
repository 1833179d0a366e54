"""The rules for flag files. The example breaks no rule, and each test changes it to break one rule."""

import re
from datetime import date

import pytest

from cli.contracts import RuleFinding, check_files
from contracts.flag_files.checklist import RULES, secret_lines
from tests.support.pipeline.records import EXAMPLE

DURING = date(2026, 6, 20)


def found(text: str, today: date = DURING) -> list[RuleFinding]:
    return check_files({"flag.yaml": text}, today)[0]


def messages(rule: str, *edits: tuple[str, str]) -> list[str]:
    return [f"{each.line}: {each.field}: {each.message}" for each in found(edited(*edits)) if each.rule == rule]


def edited(*edits: tuple[str, str]) -> str:
    text = EXAMPLE
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    return text


def without(name: str) -> tuple[str, str]:
    """Remove a block of the experiment."""
    lines = EXAMPLE[EXAMPLE.index(f"  {name}:") :].splitlines(keepends=True)
    rest = next((i for i, line in enumerate(lines[1:], 1) if not line.startswith("   ")), len(lines))
    return "".join(lines[:rest]), ""


BROKEN: list[tuple[str, list[tuple[str, str]]]] = [
    ("invalid", [("unit: conversation_id", "unit: [")]),
    ("secret", [("owner: support_ai", "owner: sk-ant-api03-0123456789abcdef")]),
    ("prompt", [("support_v3", "You are a helpful assistant")]),
    ("route", [("modelRoute: support_model_b\n      promptVersion", "promptVersion")]),
    (
        "route-complete",
        [("modelRoute: support_model_b\n      promptVersion: support_v3", "modelRoute: support_model_b")],
    ),
    ("control", [("control:", "baseline:")]),
    ("one-change", [("modelRoute: support_model_b", "modelRoute: support_model_a")]),
    ("one-change", [("support_model_b\n      promptVersion: support_v3", "support_model_b\n      promptVersion: v4")]),
    ("unit", [("    unit: conversation_id\n", "")]),
    ("fact-window", [("  primaryMetric:", "  factWindow: 2h\n  primaryMetric:")]),
    ("quantile-of-means", [("aggregate: each_weighted", "aggregate: mean")]),
    ("unit-window", [("unit: conversation_id", "unit: request_id")]),
    ("experiment", [(EXAMPLE.partition("\n# The experiment")[2], "")]),
    ("primary-metric", [("  primaryMetric: resolved\n", "")]),
    ("primary-metric", [("[human_correction, latency, cost, reopened]", "[resolved]")]),
    ("guardrail-metrics", [("  guardrailMetrics: [human_correction, latency, cost, reopened]\n", "")]),
    ("latency-and-cost", [("latencyMs", "wait"), ("latency", "wait")]),
    ("latency-and-cost", [("cost", "money"), ("estimatedCost", "estimate")]),
    ("minimum-units", [("  minimumUnits: 2000 ", "  ")]),
    ("allocation", [("  allocation: {control: 0.5, candidate: 0.5}\n", "")]),
    ("states", [without("states")]),
    ("canary", [("state: internal", "state: offline"), ("state: canary", "state: offline")]),
    ("rollback-target", [("  rollback:\n    defaultVariation: fallback\n", "")]),
    ("rollback-target", [("defaultVariation: fallback", "defaultVariation: candidate")]),
    ("rollback-rules", [without("rollbackWhen")]),
    ("rollback-plan", [("    immediate: set support_answer_model_route default to fallback\n", "")]),
    ("rollback-plan", [("    scoped: exclude affected segment from candidate eligibility\n", "")]),
    ("rollback-plan", [("    fallback_guardrail: {above: 0.05, window: 15m, minimumUnits: 200}\n", "")]),
    ("rollback-plan", [("    telemetry_missing: {for: 10m}\n", "")]),
    ("unanswered-requests", [("    unanswered_requests:", "    # unanswered_requests:")]),
    ("unanswered-requests", [("cancelled: true, ", "")]),
    ("gross-harm", [("    gross_harm:", "    # gross_harm:")]),
    ("margin", [("margin: 0.02", "margin: 2")]),
    ("rollback-bounds", [("{above: 0.05,", "{above: 0,")]),
    ("rollback-bounds", [("{above: 0.05,", "{failed: true, above: 1,")]),
    ("rollback-bounds", [("metric: latency, above: 4000", "metric: resolved, below: 1")]),
    ("rollback-bounds", [("{for: 10m}", "{for: 10s}")]),
    ("rollback-bounds", [("worseBy: 0.05", "worseBy: 2")]),
    ("rollback-bounds", [("{for: 10m}", "{for: 7h}")]),
    ("rollback-bounds", [("{above: 0.05, window: 15m", "{above: 0.05, window: 26h")]),
    ("rollback-plan", [("    quality:", "    # quality:")]),
    ("rollback-bounds", [("worseBy: 0.03", "worseBy: 3")]),
    ("segments", [("    segment_harm", "    # segment_harm")]),
    ("segments", [("[locale, plan]", "[]"), ("    segment_harm", "    # segment_harm")]),
    ("owner", [("  owner: ai_platform\n", ""), ("  owner: support_ai\n", "")]),
    ("owner", [("owner: support_ai", "owner: TBD")]),
    ("decision-date", [("  decisionDate: 2026-06-29\n", "")]),
    ("decision-date", [("decisionDate: 2026-06-29", "decisionDate: 2026-06-19")]),
    ("decision-date", [("decisionDate: 2026-06-29", "decisionDate: 2026-06-05")]),
    ("cleanup", [("  cleanup: remove the losing route from the gateway, archive the flag\n", "")]),
]


@pytest.mark.parametrize(
    ("bound", "advice"),
    [
        ("metric: latency, above: 0", "always fires: every latency is above 0; set a higher threshold"),
        ("metric: cost, below: 0", "never fires: no cost is below 0; set a higher threshold"),
        (
            "metric: resolved, below: 0",
            "never fires: the threshold allows all units to be affected; set a higher threshold",
        ),
        (
            "metric: resolved, above: 1",
            "never fires: the threshold allows all units to be affected; set a lower threshold",
        ),
    ],
)
def test_the_advice_corrects_a_wrong_threshold_in_the_right_direction(bound: str, advice: str) -> None:
    [message] = messages("rollback-bounds", ("metric: latency, above: 4000", bound))
    assert message.endswith(advice)


@pytest.mark.parametrize(
    ("definition", "margin"),
    [
        ("{event: done, kind: mean, aggregate: count, window: 1h, goal: increase}", "100%"),
        ("{event: done, field: v, kind: mean, aggregate: any, window: 1h, goal: decrease}", "1"),
        ("{kind: ratio, numerator: resolved, denominator: cost, goal: increase}", "150%"),
    ],
)
def test_a_margin_that_no_candidate_can_exceed_is_an_error(definition: str, margin: str) -> None:
    metric = ("  primaryMetric:", f"    m: {definition}\n  primaryMetric:")
    rule = ("  rollbackWhen:\n", f"  rollbackWhen:\n    r: {{metric: m, worseBy: {margin}}}\n")
    [message] = messages("rollback-bounds", metric, rule)
    assert "never fires" in message


def test_the_example_breaks_no_rule() -> None:
    assert found(EXAMPLE) == []


@pytest.mark.parametrize(("rule", "edits"), BROKEN)
def test_a_broken_rule_is_found(rule: str, edits: list[tuple[str, str]]) -> None:
    [finding, *_] = [finding for finding in found(edited(*edits)) if finding.rule == rule]
    assert finding.severity == RULES[rule]
    assert finding.line > 0
    assert finding.message


@pytest.mark.nightly
@pytest.mark.slow
def test_a_typo_in_any_line_does_not_crash_the_check() -> None:
    """Checks the example with each line in turn missing, and with a wrong value."""
    lines = EXAMPLE.splitlines(keepends=True)
    for number, line in enumerate(lines):
        for instead in ("", re.sub(r"(?<=: )\w+", "typo", line)):
            found("".join([*lines[:number], instead, *lines[number + 1 :]]))


def test_every_rule_has_a_test() -> None:
    assert {rule for rule, _ in BROKEN} == set(RULES) - {"table", "topics", "subfolder"}


@pytest.mark.parametrize(
    ("unit", "window", "advice"),
    [
        ("request_id", "1h", None),
        ("request_id", "2h", "a request is much shorter than the longest metric window (2h); use shorter windows"),
        ("conversation", "7d", None),
        (
            "conversationId",
            "8d",
            "a conversation is much shorter than the longest metric window (8d); use shorter windows",
        ),
        ("user", "1h", None),
        ("user", "30m", "a user counts again if it returns after the longest metric window (30m); lengthen it"),
        ("shopping_trip", "90d", None),
    ],
)
def test_metric_windows_must_suit_the_lifetime_of_the_unit(unit: str, window: str, advice: str | None) -> None:
    text = f"""
flag: {{key: f, type: string, variations: {{control: m}}, assignment: {{unit: {unit}}}}}
experiment: {{key: e, metrics: {{m: {{event: e, kind: mean, aggregate: count, window: {window}, goal: increase}}}}}}
"""
    assert [each.message for each in found(text) if each.rule == "unit-window"] == ([advice] if advice else [])


@pytest.mark.parametrize(
    ("today", "rules"),
    [
        pytest.param(date(2026, 6, 29), [], id="on the decision date"),
        pytest.param(date(2026, 6, 30), ["decision-date"], id="the day after"),
        pytest.param(date(2026, 7, 13), [], id="in cleanup"),
    ],
)
def test_a_decision_date_in_the_past_is_reported(today: date, rules: list[str]) -> None:
    assert [finding.rule for finding in found(EXAMPLE, today)] == rules


def test_the_last_day_of_the_year_9999_is_accepted() -> None:
    text = edited(
        ("decision, from: 2026-06-29T00:00:00Z", "decision, from: 9999-12-31T23:59:59-23:59"),
        ("    - {state: cleanup, from: 2026-07-13T00:00:00Z}\n", ""),
    )
    assert [finding.rule for finding in found(text, date(9999, 12, 31))] == ["decision-date"]


def test_the_fields_that_differ_from_control_are_named() -> None:
    edit = ("support_model_b\n      promptVersion: support_v3", "support_model_b\n      promptVersion: v4")
    [message] = messages("one-change", edit)
    assert message.startswith("11: flag.variations.candidate: differs from control in modelRoute and promptVersion;")


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("totalMs", {"cost"}),
        ("ttft", {"cost"}),
        ("outputTokens", {"latency"}),
        ("estimatedCost", {"latency"}),
        ("problems", {"latency", "cost"}),
        ("second_contact", {"latency", "cost"}),
    ],
)
def test_latency_and_cost_metrics_are_recognised_by_name(name: str, rules: set[str]) -> None:
    text = f"""
flag: {{key: f, type: string, variations: {{control: m}}}}
experiment:
  key: e
  metrics: {{m: {{event: o, field: {name}, kind: mean, aggregate: sum, window: 1h, goal: decrease}}}}
"""
    missing = [each.message for each in found(text) if each.rule == "latency-and-cost"]
    assert {message.split(",")[0].removeprefix("has no metric for ") for message in missing} == rules


ROUTES = EXAMPLE[EXAMPLE.index("    control:\n") : EXAMPLE.index("  assignment:")]


@pytest.mark.parametrize(
    ("kind", "control", "candidate"),
    [("boolean", "false", "true"), ("string", "'off'", "'on'"), ("json", "off", "on"), ("number", "0", "1")],
)
def test_variations_may_have_the_names_of_the_flag_service(kind: str, control: str, candidate: str) -> None:
    text = edited(
        ("type: json", f"type: {kind}"),
        ("    control:\n", f"    {control}:\n"),
        ("    candidate:\n", f"    {candidate}:\n"),
        ("{control: 0.5, candidate: 0.5}", f"{{{control}: 0.5, {candidate}: 0.5}}\n  control: {control}"),
    )
    assert found(text) == []


def test_a_boolean_flag_without_routes_gives_a_warning() -> None:
    text = edited(
        ("type: json", "type: boolean"),
        (ROUTES, "    false: false\n    true: true\n"),
        ("defaultVariation: fallback", "defaultVariation: false"),
    )
    text = text.replace("{control: 0.5, candidate: 0.5}", "{true: 0.5, false: 0.5}\n  control: false")
    assert [(each.rule, each.severity, each.field) for each in found(text)] == [
        ("route-complete", "warning", "flag.variations")
    ]


@pytest.mark.parametrize(
    "text",
    [
        "sk-proj-abcdef0123456789",
        "sk-ABCDEFGHIJ0123456789",
        "AKIAIOSFODNN7EXAMPLE",
        "ghp_0123456789abcdefghijABCDEFGHIJ012345",
        "AIzaSyA0123456789abcdefghijklmnopqrstuv",
        "hf_abcdefghijklmnopqrstuv",
        "-----BEGIN RSA PRIVATE KEY-----",
        "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxMjM0In0.sig",
        "https://me:hunter22@example.com/",
        "password: correct-horse",
        "Authorization: Bearer 0123456789abcdefgh",
        "aws_secret_access_key=abcdefgh",
    ],
)
def test_a_secret_is_reported_without_printing_its_value(text: str) -> None:
    [finding] = [finding for finding in found(f"# {text}\n{EXAMPLE}") if finding.rule == "secret"]
    assert finding.line == 1
    assert text not in finding.message


@pytest.mark.parametrize(
    "text",
    [
        EXAMPLE,
        "promptVersion: 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b",  # of git
        "modelRoute: claude-sonnet-4-5-20250929",
        "modelRoute: sk-learn-classifier-v2",
        "modelRoute: accounts/fireworks/models/llama-v3p1-405b-instruct",
        "key: 6ba7b8109dad11d180b400c04fd430c8",
        "cleanup: remove the secret route",
        "description: rotate the password weekly: see the wiki",
        "tokens: {event: support_conversation_outcome}",
    ],
)
def test_ordinary_values_are_not_taken_for_secrets(text: str) -> None:
    assert secret_lines(text) == []


@pytest.mark.timeout(30)
@pytest.mark.parametrize("piece", ["a://", "eyJ.", "sk-a-", "-----BEGIN ", "password ", "x", "sk-", "a:"])
def test_long_lines_are_searched_quickly(piece: str) -> None:
    """A pattern that backtracks would take hours."""
    secret_lines(piece * (250_000 // len(piece)))


def test_a_rule_that_looks_back_too_far_is_told_why_and_passes_with_the_advised_length():
    [message] = messages("rollback-bounds", ("{for: 10m}", "{for: 7h}"))
    assert "needs the events of 28h (4 times its for), but workers keep 25h (the longest metric window plus" in message
    [advised] = re.findall(r"set for to (\w+) or less", message)
    assert messages("rollback-bounds", ("{for: 10m}", f"{{for: {advised}}}")) == []
