"""Errors of a flag file are reported together, each with its line and its fix."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from contracts.errors import ContractError
from contracts.flag_files.reader import read_flag_file
from contracts.flags import load_contract, read_contracts
from tests.support.pipeline.lab import FLAG
from tests.support.pipeline.records import EXAMPLE


def errors(text: str) -> list[str]:
    try:
        found = [*read_flag_file(text, "f.yaml").all_errors]
    except ContractError as error:
        found = [error]
    return [str(error).removeprefix("f.yaml:") for error in found]


def edited(*edits: tuple[str, str]) -> str:
    text = EXAMPLE
    for old, new in edits:
        assert old in text
        text = text.replace(old, new, 1)
    return text


def flag(kind: str, variations: str) -> str:
    return f"flag: {{key: f, type: {kind}, variations: {variations}}}"


def test_the_example_has_no_error() -> None:
    assert errors(EXAMPLE) == []


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("  key: support_answer_model_route\n", "", "2: flag.key: is missing; add it"),
        (
            "promptVersion: support_v3",
            "promtVersion: support_v3",
            "9: flag.variations.control.promtVersion: is not a field; did you mean promptVersion?",
        ),
        ("owner: ai_platform", "budget: 5", "5: flag.budget: is not a field here; remove it"),
        (
            "promptVersion: support_v3",
            "promptVersion: 1.10",
            "9: flag.variations.control.promptVersion: must be text; put a number or true and false in quotes",
        ),
        (
            "minimumUnits: 2000",
            "minimumUnits: '2000'",
            "42: experiment.minimumUnits: must be a whole number such as 2000, without quotes",
        ),
        ("minimumUnits: 2000", "minimumUnits: 0", "42: experiment.minimumUnits: must be at least 1"),
        (
            "control: 0.5",
            "control: 50%",
            "41: experiment.allocation.control: must be a number such as 0.5, without quotes or %",
        ),
        ("control: 0.5", "control: 50", "41: experiment.allocation.control: must be at most 1"),
        ("control: 0.5", "control: .nan", "41: experiment.allocation.control: must be a finite number"),
        ("control: 0.5", "control: 0.6", "41: experiment.allocation: adds up to more than 1"),
        (
            "control: 0.5",
            "contrl: 0.5",
            "41: experiment.allocation.contrl: 'contrl' is not defined; use one of candidate, control, fallback",
        ),
        (
            "  allocation:",
            "  control: baseline\n  allocation:",
            "41: experiment.control: 'baseline' is not defined; use one of candidate, control, fallback",
        ),
        ("quantile: 0.95", "quantile: 1", "50: experiment.metrics.latency.quantile: must be less than 1"),
        (
            "quantile: 0.95, ",
            "",
            "49: experiment.metrics.latency: has no quantile; add one, such as quantile: 0.95",
        ),
        (
            "kind: mean,",
            "kind: mean, quantile: 0.5,",
            "52: experiment.metrics.cost.quantile: is only for kind: quantile; remove it",
        ),
        (
            "field: estimatedCost, ",
            "",
            "51: experiment.metrics.cost: has no field; add one, or use aggregate: count",
        ),
        (
            "aggregate: any",
            "aggregate: sum",
            "48: experiment.metrics.human_correction.aggregate: must be one of all, any, each, first, happened, last",
        ),
        (
            "field: humanCorrection, kind: proportion, aggregate: any",
            "field: humanCorrection, kind: proportion, aggregate: happened",
            "48: experiment.metrics.human_correction.field: conflicts with aggregate: happened; remove it, or use",
        ),
        (
            "{event: support_conversation_outcome, field: humanCorrection",
            "{guardrail: unsafe_answer, event: x",
            "48: experiment.metrics.human_correction.guardrail: cannot be combined with event; remove one of them",
        ),
        (
            "{event: support_conversation_outcome, field: humanCorrection",
            "{field: humanCorrection",
            "47: experiment.metrics.human_correction.event: is missing; add it",
        ),
        (
            "{event: support_conversation_outcome, field: estimatedCost",
            "{table: cost.csv",
            "51: experiment.metrics.cost.columns: is missing; add it, such as {unit: customer, time: refunded_at",
        ),
        (
            "{event: support_conversation_outcome, field: estimatedCost",
            "{table: cost.csv, columns: {unit: id, time: at}, event: cost",
            "52: experiment.metrics.cost.table: cannot be combined with event; remove one of them",
        ),
        (
            "{event: support_conversation_outcome, field: estimatedCost",
            "{table: cost.csv, columns: {unit: id, time: at}",
            "52: experiment.metrics.cost.columns: has no value; add one, or use aggregate: count",
        ),
        (
            "{event: support_conversation_outcome, field: latencyMs",
            "{table: latency.csv, columns: {unit: id, time: at, value: ms}",
            "61: experiment.rollbackWhen.latency_guardrail.metric: 'latency' reads a table, so it cannot have a",
        ),
        (
            "kind: mean, aggregate: sum",
            "kind: mean, aggregate: sum, margin: a tenth",
            "52: experiment.metrics.cost.margin: must be a share of control such as 10%, or a number above 0",
        ),
        (
            "  primaryMetric",
            "    each: {kind: ratio, numerator: latency, denominator: resolved, goal: decrease}\n  primaryMetric",
            "55: experiment.metrics.each.numerator: 'latency' is a quantile; name a proportion or a mean",
        ),
        ("window: 1h", "window: 91d", "50: experiment.metrics.latency.window: must be longer than 0s and at most 90d"),
        (
            "window: 1h",
            "window: 1:30",
            "50: experiment.metrics.latency.window: '1:30' is not a duration; write it as 90s, 10m, 24h, 7d",
        ),
        (
            "window: 1h",
            "window: 3600",
            "50: experiment.metrics.latency.window: is not a duration; write it as 90s, 10m, 24h or 7d",
        ),
        (
            "above: 4000, window: 15m, minimumUnits: 200",
            "worseBy: a lot",
            "61: experiment.rollbackWhen.latency_guardrail.worseBy: must be a share of control such as 10%",
        ),
        (
            "above: 4000, window: 15m, minimumUnits: 200",
            "worseBy: 10%, window: 15m",
            "61: experiment.rollbackWhen.latency_guardrail.window: is not a field here; remove it",
        ),
        ("worseBy: 0.05", "worseBy: 0", "63: experiment.rollbackWhen.segment_harm.worseBy: must be more than 0"),
        (
            "attribute: plan",
            "attribute: region",
            "63: experiment.rollbackWhen.segment_harm.attribute: 'region' is not in experiment.attributes",
        ),
        (
            "field: estimatedCost",
            "field: estimatedCost, unit: customer_id",
            "52: experiment.metrics.cost.unit: 'customer_id' is not in experiment.attributes",
        ),
        (
            "field: latencyMs",
            "field: latencyMs, unit: plan",
            "61: experiment.rollbackWhen.latency_guardrail.metric: 'latency' counts by plan, so it cannot have a",
        ),
        (
            "above: 4000",
            "above: 4000, below: 1",
            "61: experiment.rollbackWhen.latency_guardrail: must have either above or below",
        ),
        (
            "confirmed: true",
            "confirmed: yes",
            "58: experiment.rollbackWhen.severe_quality_issue.confirmed: must be true or false, without quotes",
        ),
        ("unit: conversation_id", "unit: ''", "20: flag.assignment.unit: is empty; write some text"),
        (
            "unit: conversation_id",
            f"unit: {'u' * 257}",
            "20: flag.assignment.unit: is too long; use at most 256 characters",
        ),
        (
            "unit: conversation_id",
            "unit: conversation\u200b_id",
            "20: flag.assignment.unit: has the invisible character U+200B; type the name again",
        ),
        (
            "support_model_b",
            "“support_model_b”",
            "12: flag.variations.candidate.modelRoute: has the typographic quote “; use ' or \", or none",
        ),
        ("minimumUnits: 2000", "minimumUnits: ”2000”", "42: experiment.minimumUnits: has the typographic quote ”"),
        ("[locale, plan]", "[“locale, plan”]", "43: experiment.attributes.0: has the typographic quote “"),
        ("owner: support_ai", "owner: «support_ai»", "32: experiment.owner: has the typographic quote «"),
        ("    candidate:", "    „candidate“:", "11: flag.variations.„candidate“: has the typographic quote „"),
        ("owner: ai_platform", "owner: “ai: platform”", "5: file: has the typographic quote “"),
        ("  owner: ai_platform", "\towner: ai_platform", "5: file: has a tab; use spaces"),
        ("owner: ai_platform", "owner:\u00a0ai_platform", "5: file: has the invisible character U+00A0"),
        (
            "    candidate:",
            "    'candidate ':",
            "11: flag.variations.candidate : begins or ends with a space; remove it",
        ),
        ("[locale, plan]", "locale", "43: experiment.attributes: must be a list such as [a, b]"),
        ("[locale, plan]", "[plan, plan]", "43: experiment.attributes.1: 'plan' is listed twice; remove one"),
        (
            "segments: [enterprise]",
            "segments: []",
            "63: experiment.rollbackWhen.segment_harm.segments: is empty; add at least one entry",
        ),
        (
            "from: 2026-06-05T00:00:00Z",
            "from: 2026-06-05",
            "38: experiment.states.2.from: must be a time with a zone, such as 2026-06-07T10:15:30Z",
        ),
        (
            "from: 2026-06-01T00:00:00Z",
            "from: 2026-05-01T00:00:00Z",
            "37: experiment.states.1.from: must be later than the state before",
        ),
        (
            "state: canary",
            "state: beta",
            "37: experiment.states.1.state: must be 'offline', 'internal', 'canary', 'ab', 'decision' or 'cleanup'",
        ),
        (
            "decisionDate: 2026-06-29",
            "decisionDate: 06/29/2026",
            "33: experiment.decisionDate: is not a date; write it as 2026-06-07",
        ),
        (
            "defaultVariation: fallback",
            "defaultVariation: fall_back",
            "26: flag.rollback.defaultVariation: 'fall_back' is not defined; use one of candidate, control, fallback",
        ),
    ],
)
def test_an_error_names_the_line_and_the_fix(old: str, new: str, error: str) -> None:
    assert errors(edited((old, new)))[0].startswith(error)


def test_free_text_may_contain_typographic_quotes() -> None:
    assert errors(edited(("owner: ai_platform", "description: “Large” models are what we call “better”"))) == []


def test_stored_contracts_may_use_names_that_are_no_longer_valid() -> None:
    text = edited(("support_model_b", "“support_model_b”"))
    assert load_contract(text, "f.yaml").variations["candidate"].model_route == "“support_model_b”"
    with pytest.raises(ContractError, match="typographic quote"):
        read_contracts({"f.yaml": text})


def test_all_errors_are_reported_at_once() -> None:
    text = edited(
        ("owner: ai_platform", "ownr: ai_platform"),
        ("quantile: 0.95", "quantile: 95"),
        ("state: canary", "state: beta"),
        ("primaryMetric: resolved", "primaryMetric: resolvd"),
        ("control: 0.5", "control: 0.6"),
    )
    assert [error.split(": ")[1] for error in errors(text)] == [
        "flag.ownr",
        "experiment.states.1.state",
        "experiment.metrics.latency.quantile",
        "experiment.allocation",
        "experiment.primaryMetric",
    ]


def test_references_to_an_invalid_metric_cause_no_further_errors() -> None:
    assert len(errors(edited(("aggregate: last, window: 24h", "aggregate: last, window: soon")))) == 1


def test_valid_parts_of_an_invalid_file_are_kept() -> None:
    read = read_flag_file(edited(("[locale, plan]", "[1, plan, 2]"), ("window: 1h", "window: soon")), "f.yaml")
    assert read.document is not None
    assert read.document.experiment is not None
    assert read.document.experiment.attributes == ("plan",)
    assert set(read.document.experiment.metrics) == {"resolved", "human_correction", "cost", "reopened"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        pytest.param("", "1: file: is empty; write a flag: block", id="empty"),
        pytest.param("# only a comment", "1: file: is empty; write a flag: block", id="comment"),
        pytest.param("[]", "1: file: must be a block of fields, indented below it", id="list"),
        pytest.param("a: b", "1: a: is not a field here; remove it", id="other"),
        pytest.param(flag("json", "{}"), "1: flag.variations: is empty; add at least one entry", id="no variation"),
        pytest.param(
            flag("json", "a"), "1: flag.variations: must be a block of names, indented below it", id="no names"
        ),
        pytest.param(
            flag("string", "{a: ''}"), "1: flag.variations.a: must be the name of a model route, as", id="no route"
        ),
        pytest.param(flag("number", "{a: true}"), "1: flag.variations.a: must be a number, as", id="no number"),
        pytest.param(flag("boolean", "{a: yes}"), "1: flag.variations.a: must be true or false, as", id="yes"),
        pytest.param(
            flag("boolean", "{a: null}"), "1: flag.variations.a: must be text, a number, true or false", id="null"
        ),
        pytest.param(
            flag("json", "{a: {}}") + "\nexperiment: {key: e, primaryMetric: m}",
            "2: experiment.primaryMetric: 'm' is not defined",
            id="a metric without metrics",
        ),
        pytest.param(
            flag("json", "{a: {}}") + "\nexperiment: {key: e, primaryMetric: m, metrics: 0.5}",
            "2: experiment.metrics: must be a block of names, indented below it",
            id="a number in place of metrics",
        ),
        pytest.param('"a\\nb": 1', "1: 'a\\nb': has the invisible character U+000A", id="line feed in a key"),
        pytest.param('flag: "\\ud800"', "1: flag: has the invisible character U+D800", id="half"),
    ],
)
def test_texts_that_are_not_flag_files_have_the_expected_errors(text: str, error: str) -> None:
    assert errors(text)[0].startswith(error)


_LINES = st.sampled_from(EXAMPLE.splitlines(keepends=True))
_YAML = st.text(st.sampled_from(list("ab:-[]{},&*!|>%@`'\"\\#?~ \n\t01.<=x\u0085\ufeff")), max_size=40)


@given(st.one_of(st.text(), _YAML, st.lists(_LINES | _YAML, max_size=40).map("".join)))
@example("%YAML 1.1\n%TAG ! a:\n---\n!b c")
@example("\ud800")
@example("<<")
@example("flag: {key: <<, type: json, variations: {a: {name: =}}}")
@example("flag: {key: f, type: json, variations: {a: {}}}\nexperiment: {key: 1e999}")
def test_any_text_loads_or_gives_one_line_errors(text: str) -> None:
    assert all("\n" not in error for error in errors(text))


@given(st.data())
def test_a_damaged_example_loads_or_gives_one_line_errors(data: st.DataObject) -> None:
    start = data.draw(st.integers(0, len(EXAMPLE)))
    end = data.draw(st.integers(start, min(len(EXAMPLE), start + 20)))
    damaged = EXAMPLE[:start] + data.draw(_YAML | st.just("")) + EXAMPLE[end:]
    assert all("\n" not in error for error in errors(damaged))


@pytest.mark.parametrize(
    ("event", "problem"),
    [("[]", "is empty"), ("[done, 7]", "must be text"), ("[ai_model_call, llm]", "a flag has one call outcome")],
)
def test_a_wrong_list_of_events_is_refused(event, problem):
    with pytest.raises(ContractError, match=problem):
        load_contract(FLAG.replace("event: done", f"event: {event}"), "route.yaml")
