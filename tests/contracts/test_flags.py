"""The contract that a flag file defines, and books of several contracts."""

import hashlib
from datetime import date

import pytest

from contracts.durations import HOUR
from contracts.errors import ContractError
from contracts.flag_files.fields import SegmentRule
from contracts.flags import DEFAULT_WINDOW, ContractBook, Metric, RatioMetric, Route, load_contract, read_contracts
from contracts.metrics.margins import Margin
from tests.support import ROOT
from tests.support.pipeline.records import CONTRACT, EXAMPLE

FLAG_ONLY = EXAMPLE[: EXAMPLE.index("# The experiment")]


def _flag(kind: str, variations: str) -> str:
    return f"flag: {{key: f, type: {kind}, variations: {variations}}}"


def test_the_example_names_the_routes_of_its_variations() -> None:
    assert CONTRACT.variations == {
        "control": Route("support_model_a", "support_v3", "baseline"),
        "candidate": Route("support_model_b", "support_v3", "baseline"),
        "fallback": Route("support_model_a", "support_v3", "safe_fallback"),
    }


def test_the_example_names_the_units_that_take_part() -> None:
    assert CONTRACT.assignment_unit == "conversation_id"
    assert CONTRACT.eligible_segment == "paid_support_chat"
    assert CONTRACT.exclusions == ("incident_accounts", "regulated_accounts")
    assert CONTRACT.attributes == ("locale", "plan")


def test_the_example_names_its_metrics_and_the_longest_window() -> None:
    outcome = "support_conversation_outcome"
    day = 24 * HOUR
    assert CONTRACT.fact_metrics == (
        Metric("resolved", outcome, "resolvedWithoutEscalation", "proportion", "last", day, "increase", role="primary"),
        Metric("human_correction", outcome, "humanCorrection", "proportion", "any", day, "decrease", role="guardrail"),
        Metric(
            "latency",
            outcome,
            "latencyMs",
            "quantile",
            "mean",
            HOUR,
            "decrease",
            0.95,
            "guardrail",
            measured_in="ms",
            per_call=True,
            shares_unit_weight=True,
        ),
        Metric("cost", outcome, "estimatedCost", "mean", "sum", day, "decrease", role="guardrail", measured_in="USD"),
        Metric(
            "reopened",
            "ticket_reopened",
            None,
            "proportion",
            "happened",
            day,
            "decrease",
            role="guardrail",
            missing=0,
            margin=Margin(0.02, is_relative=False),
        ),
    )
    assert CONTRACT.window_us == day


def test_a_metric_that_is_neither_primary_nor_guardrail_has_the_role_other() -> None:
    contract = load_contract(EXAMPLE.replace("latency, cost, reopened]", "latency]"), "f.yaml")
    assert {metric.name: metric.role for metric in contract.fact_metrics}["cost"] == "other"


def test_the_example_names_the_states_of_the_experiment() -> None:
    assert CONTRACT.states[0] == ("internal", 1_779_667_200_000_000)
    assert [state for state, _ in CONTRACT.states] == ["internal", "canary", "ab", "decision", "cleanup"]


def test_the_example_names_owner_decision_date_and_rollback_rules() -> None:
    experiment = CONTRACT.experiment
    assert experiment is not None
    assert (CONTRACT.owner, experiment.decision_date) == ("support_ai", date(2026, 6, 29))
    assert experiment.minimum_units == 2000
    assert {name: type(rule).__name__ for name, rule in experiment.rollback_when.items()} == {
        "severe_quality_issue": "GuardrailRule",
        "telemetry_missing": "TelemetryRule",
        "unanswered_requests": "FailureRule",
        "gross_harm": "GrossHarmRule",
        "latency_guardrail": "MetricRule",
        "fallback_guardrail": "FallbackRule",
        "segment_harm": "SegmentRule",
        "quality": "ComparisonRule",
    }
    rule = experiment.rollback_when["segment_harm"]
    assert isinstance(rule, SegmentRule)
    assert (rule.attribute, rule.segments, rule.worse_by) == ("plan", ("enterprise",), 0.05)


def test_the_owner_of_the_flag_counts_if_the_experiment_has_none() -> None:
    assert load_contract(EXAMPLE.replace("  owner: support_ai\n", ""), "f.yaml").owner == "ai_platform"
    assert load_contract(FLAG_ONLY, "f.yaml").owner == "ai_platform"


def test_the_version_is_the_hash_of_the_text() -> None:
    assert CONTRACT.version == hashlib.sha256(EXAMPLE.encode()).hexdigest()[:16]
    assert CONTRACT.text == EXAMPLE
    assert load_contract(EXAMPLE + "# a comment\n", "f.yaml").version != CONTRACT.version


def test_a_flag_needs_no_experiment() -> None:
    contract = load_contract(FLAG_ONLY, "f.yaml")
    assert contract.variations == CONTRACT.variations
    assert contract.window_us == DEFAULT_WINDOW == 24 * HOUR
    assert (contract.experiment_key, contract.fact_metrics, contract.states, contract.attributes) == (
        None,
        (),
        (),
        None,
    )


@pytest.mark.parametrize(
    ("text", "variations"),
    [
        pytest.param(
            _flag("string", "{control: support_model_a, on: support_model_b}"),
            {"control": Route("support_model_a"), "on": Route("support_model_b")},
            id="a string is a model route",
        ),
        pytest.param(_flag("boolean", "{on: true, off: false}"), {"on": Route(), "off": Route()}, id="boolean"),
        pytest.param(
            _flag("boolean", "{true: {modelRoute: m}, false: {modelRoute: n}}"),
            {"true": Route("m"), "false": Route("n")},
            id="a boolean that selects a route",
        ),
        pytest.param(_flag("number", "{small: 1, large: 2.5}"), {"small": Route(), "large": Route()}, id="number"),
        pytest.param(
            _flag("json", "{a: {modelRoute: m}, b: {}}"), {"a": Route("m"), "b": Route()}, id="some dimensions only"
        ),
    ],
)
def test_flags_of_every_type_load(text: str, variations: dict[str, Route]) -> None:
    contract = load_contract(text, "f.yaml")
    assert contract.variations == variations
    assert (contract.assignment_unit, contract.eligible_segment, contract.exclusions) == (None, None, ())


@pytest.mark.parametrize(
    ("variations", "experiment", "control"),
    [
        ("{control: {}, b: {}}", "{key: e}", "control"),
        ("{control: {}, b: {}}", "{key: e, control: b}", "b"),
        ("{a: {}, b: {}}", "{key: e}", None),
        ("{on: {}, off: {}}", "{key: e, control: off}", "off"),
        ("{'on': {}, 'off': {}}", "{key: e, control: 'off'}", "off"),
        ("{true: {}, false: {}}", "{key: e, control: false}", "false"),
        ("{'true': {}, 'false': {}}", "{key: e, control: 'false'}", "false"),
        ("{0: {}, 1: {}}", "{key: e, control: 0, allocation: {0: 0.5, 1: 0.5}}", "0"),
    ],
)
def test_quotes_around_a_variation_name_are_optional(variations: str, experiment: str, control: str | None) -> None:
    assert load_contract(f"{_flag('json', variations)}\nexperiment: {experiment}", "f.yaml").control == control


def test_the_first_error_is_raised_and_the_others_are_counted() -> None:
    with pytest.raises(ContractError) as refused:
        load_contract(EXAMPLE.replace("minimumUnits: 2000", "minimumUnits: many"), "f.yaml")
    assert str(refused.value) == (
        "f.yaml:42: experiment.minimumUnits: must be a whole number such as 2000, without quotes"
    )
    with pytest.raises(ContractError) as refused:
        load_contract("flag: {key: f}", "f.yaml")
    assert str(refused.value) == (
        "f.yaml:1: flag.type: is missing; add it (1 more error: run evidence contracts check)"
    )


def test_contracts_can_be_looked_up_by_flag_experiment_and_version() -> None:
    book = read_contracts({"b.yaml": EXAMPLE, "a.yaml": _flag("string", "{a: m}")})
    assert [contract.flag_key for contract in book] == ["f", "support_answer_model_route"]
    assert len(book) == 2
    assert book.flags["support_answer_model_route"] == CONTRACT
    assert book.experiments == {"support_answer_model_route_2026_06": CONTRACT}
    assert book.versions[CONTRACT.version] == CONTRACT


def test_two_flag_files_with_the_same_flag_key_are_refused() -> None:
    with pytest.raises(ContractError) as refused:
        read_contracts({"a.yaml": EXAMPLE, "b.yaml": FLAG_ONLY})
    assert str(refused.value) == (
        "b.yaml:3: flag.key: 'support_answer_model_route' is also the key in a.yaml; remove one of the files"
    )


def test_two_flag_files_with_the_same_experiment_key_are_refused() -> None:
    other = EXAMPLE.replace("key: support_answer_model_route\n", "key: another\n", 1)
    with pytest.raises(ContractError, match=r"b.yaml:31: experiment.key: .* is also the key in a.yaml"):
        read_contracts({"a.yaml": EXAMPLE, "b.yaml": other})


def test_the_alphabetically_first_invalid_flag_file_is_reported() -> None:
    with pytest.raises(ContractError, match=r"^a.yaml:1"):
        read_contracts({"b.yaml": "", "a.yaml": ""})


def test_contract_books_with_the_same_versions_are_equal() -> None:
    assert ContractBook([CONTRACT]) == read_contracts({"other name": EXAMPLE})
    assert hash(ContractBook([CONTRACT])) == hash(read_contracts({"other name": EXAMPLE}))
    assert ContractBook([CONTRACT]) != ContractBook()
    assert ContractBook() != {}


def test_every_example_loads() -> None:
    files = sorted((ROOT / "examples").glob("*.yaml"))
    assert read_contracts({file.name: file.read_text(encoding="utf-8") for file in files})


def test_ratios_and_metrics_of_guardrail_events_are_in_readouts_but_not_in_facts() -> None:
    more = """
    unsafe: {guardrail: unsafe_answer, kind: proportion, aggregate: happened, window: 48h, goal: decrease}
    cost_each: {kind: ratio, numerator: cost, denominator: resolved, goal: decrease, margin: 10%}
  primaryMetric"""
    contract = load_contract(EXAMPLE.replace("\n  primaryMetric", more), "flag.yaml")
    assert [metric.name for metric in contract.fact_metrics] == [
        "resolved",
        "human_correction",
        "latency",
        "cost",
        "reopened",
    ]
    *_, unsafe, each = contract.all_metrics
    assert isinstance(unsafe, Metric)
    assert (unsafe.event, unsafe.field, unsafe.reads, unsafe.missing) == ("unsafe_answer", "value", "guardrail", 0)
    assert isinstance(each, RatioMetric)
    assert (each.numerator, each.denominator, each.margin) == (
        contract.fact_metrics[3],
        contract.fact_metrics[0],
        Margin.of("10%"),
    )
    assert contract.window_us == unsafe.window_us, "events are kept for the longest window of all"
