"""How a change of a flag file affects the evidence."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.flag_files.changes import ContractChange, changes, effect_of, epoch_key
from contracts.flags import ContractBook, load_contract
from tests.support.pipeline.records import EXAMPLE

LIVE = "2026-06-20"  # in the state ab of the example
STRING = "flag: {key: f, type: string, variations: {a: m, b: n}}"


def book(text: str, file: str = "flag.yaml") -> ContractBook:
    return ContractBook([load_contract(text, file)])


def edited(*edits: tuple[str, str]) -> str:
    text = EXAMPLE
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    return text


def at(day: str) -> int:
    return int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()) * 1_000_000


def diff(old: str, new: str, day: str = LIVE) -> list[ContractChange]:
    return changes(book(old, "old.yaml"), book(new, "new.yaml"), at(day))


@pytest.mark.parametrize(
    "edits",
    [
        pytest.param([], id="nothing"),
        pytest.param([("# The flag", "# A flag")], id="comment"),
        pytest.param([("    exclusions:\n", "\n    exclusions:\n")], id="layout"),
        pytest.param([("[locale, plan]", "[plan, locale]")], id="order of attributes"),
        pytest.param([("window: 1h, goal", "window: PT60M, goal")], id="another spelling of a duration"),
        pytest.param([("unit: conversation_id", "unit: conversation")], id="another spelling of the unit"),
        pytest.param([("from: 2026-06-01T00:00:00Z", "from: 2026-06-01T02:00:00+02:00")], id="another zone"),
        pytest.param([("above: 4000,", "above: 4000.0,")], id="another spelling of a number"),
        pytest.param([("candidate: 0.5}", "candidate: 0.5, fallback: 0}")], id="a share of 0"),
    ],
)
def test_an_equivalent_spelling_is_not_a_change(edits: list[tuple[str, str]]) -> None:
    assert diff(EXAMPLE, edited(*edits)) == []


def test_the_short_and_long_forms_of_a_route_are_equal() -> None:
    long = STRING.replace("string", "json").replace("a: m", "a: {modelRoute: m}").replace("b: n", "b: {modelRoute: n}")
    assert [change.field for change in diff(STRING, long)] == ["flag.type"]


@pytest.mark.parametrize(
    ("edit", "effect", "line", "field"),
    [
        (("owner: ai_platform", "owner: x"), "additive", 5, "flag.owner"),
        (("support_model_b", "model_c"), "epoch", 12, "flag.variations.candidate.modelRoute"),
        (("- regulated", "- other"), "epoch", 22, "flag.assignment.exclusions"),
        (("unit: conversation_id", "unit: user"), "epoch", 20, "flag.assignment.unit"),
        (("defaultVariation: fallback", "defaultVariation: control"), "additive", 26, "flag.rollback.defaultVariation"),
        (("ab, from: 2026-06-05", "ab, from: 2026-06-06"), "additive", 35, "experiment.states"),
        (
            ("each_weighted, window: 1h", "each_weighted, window: 2h"),
            "additive",
            50,
            "experiment.metrics.latency.window",
        ),
        (("primaryMetric: resolved", "primaryMetric: cost"), "additive", 55, "experiment.primaryMetric"),
        (("candidate: 0.5", "candidate: 0.4"), "epoch", 41, "experiment.allocation.candidate"),
        (("  allocation:", "  control: candidate\n  allocation:"), "additive", 41, "experiment.control"),
        (("minimumUnits: 2000", "minimumUnits: 9"), "additive", 42, "experiment.minimumUnits"),
        (("above: 4000", "above: 5"), "additive", 61, "experiment.rollbackWhen.latency_guardrail.above"),
        (("[locale, plan]", "[locale, plan, region]"), "additive", 43, "experiment.attributes"),
        (("[locale, plan]", "[plan]"), "breaking", 43, "experiment.attributes"),
        (("route_2026_06", "route_2026_07"), "breaking", 31, "experiment.key"),
    ],
)
def test_a_change_has_an_effect_a_line_and_a_field(edit: tuple[str, str], effect: str, line: int, field: str) -> None:
    [change] = diff(EXAMPLE, edited(edit))
    assert (change.effect, change.file, change.line, change.field) == (effect, "new.yaml", line, field)


def test_a_change_shows_both_values_as_they_are_written() -> None:
    [change] = diff(EXAMPLE, edited(("each_weighted, window: 1h", "each_weighted, window: PT2H")))
    assert change.what == '"1h" became "PT2H"'


def test_adding_or_removing_a_metric_keeps_the_epoch() -> None:
    start, end = EXAMPLE.index("    cost:\n"), EXAMPLE.index("    reopened:")
    without = (EXAMPLE[:start] + EXAMPLE[end:]).replace(" cost,", "")
    for old, new in ((without, EXAMPLE), (EXAMPLE, without)):
        effects = {change.field: change.effect for change in diff(old, new)}
        assert effects == {"experiment.metrics.cost": "additive", "experiment.guardrailMetrics": "additive"}


def test_a_removed_field_is_reported_with_its_line_in_the_old_file() -> None:
    [change] = diff(EXAMPLE, edited(("  primaryMetric: resolved\n", "")))
    assert (change.file, change.line, change.what) == ("old.yaml", 55, 'removed: "resolved"')


def test_facts_keep_all_attributes_if_none_are_listed() -> None:
    without = edited(("  attributes: [locale, plan] ", "  # "))
    assert [change.effect for change in diff(EXAMPLE, without)] == ["additive"]
    assert [change.effect for change in diff(without, EXAMPLE)] == ["breaking"]


def test_renaming_a_flag_is_breaking() -> None:
    [renamed] = diff(EXAMPLE, edited(("key: support_answer_model_route\n", "key: other\n")))
    assert (renamed.effect, renamed.what) == ("breaking", "support_answer_model_route became other")


@pytest.mark.parametrize(
    ("day", "effects"),
    [
        pytest.param("2026-05-24", ["breaking", "additive"], id="before the first live state"),
        pytest.param("2026-05-25", ["breaking", "epoch"], id="live"),
        pytest.param("2026-07-12", ["breaking", "epoch"], id="before cleanup"),
        pytest.param("2026-07-13", ["breaking", "additive"], id="in cleanup"),
    ],
)
def test_only_breaking_changes_matter_while_the_experiment_is_not_live(day: str, effects: list[str]) -> None:
    new = edited(("support_model_b", "support_model_c"), ("[locale, plan]", "[plan]"))
    assert [change.effect for change in diff(EXAMPLE, new, day)] == effects


_EDITS = [
    ("owner: ai_platform", "owner: other"),
    ("support_model_b", "support_model_c"),
    ("unit: conversation_id", "unit: user"),
    ("[locale, plan]", "[plan]"),
    ("primaryMetric: resolved", "primaryMetric: cost"),
    ("aggregate: each_weighted, window: 1h", "aggregate: each_weighted, window: 2h"),
    ("candidate: 0.5}", "candidate: 0.4}"),
    ("minimumUnits: 2000", "minimumUnits: 100"),
    ("type: json", "type:   json"),
    ("\n  attributes: [plan]", ""),
]


@pytest.mark.slow
@given(st.lists(st.sampled_from(_EDITS), max_size=4), st.lists(st.sampled_from(_EDITS), max_size=4))
def test_contracts_share_an_epoch_if_all_changes_are_additive(
    first: list[tuple[str, str]], second: list[tuple[str, str]]
) -> None:
    one, other = EXAMPLE, EXAMPLE
    for old, new in first:
        one = one.replace(old, new)
    for old, new in second:
        other = other.replace(old, new)
    parted = any(effect_of(tuple(change.field.split("."))) != "additive" for change in diff(one, other))
    [before], [after] = book(one), book(other)
    assert (epoch_key(before) == epoch_key(after)) is not parted


def test_the_key_of_an_epoch_is_that_of_earlier_releases() -> None:
    """Otherwise an upgrade could swap the numbers of two epochs that began together."""
    assert epoch_key(load_contract(STRING, "flag.yaml")).startswith("c0f6693bd1897247")


def test_changes_come_worst_first() -> None:
    new = edited(
        ("owner: ai_platform", "owner: x"), ("[locale, plan]", "[plan]"), ("support_model_b", "support_model_c")
    )
    assert [change.effect for change in diff(EXAMPLE, new)] == ["breaking", "epoch", "additive"]


@pytest.mark.parametrize(
    ("edit", "restarts"),
    [
        pytest.param(("candidate: 0.5", "candidate: 0.4"), False, id="ramp"),
        pytest.param(("- regulated_accounts", "- {plan: team}"), False, id="exclusion"),
        pytest.param(("decision, from: 2026-06-29", "decision, from: 2026-06-30"), False, id="a later decision"),
        pytest.param(("ab, from: 2026-06-05", "ab, from: 2026-06-04"), False, id="an earlier start"),
        pytest.param(("ab, from: 2026-06-05", "ab, from: 2026-06-19"), True, id="a later start"),
        pytest.param(("support_model_b", "model_c"), True, id="another model"),
        pytest.param(("unit: conversation_id", "unit: user"), True, id="another unit"),
        pytest.param(("route_2026_06", "route_2026_07"), True, id="another experiment"),
    ],
)
def test_the_edits_of_a_release_restart_no_comparison(edit, restarts):
    [change] = diff(EXAMPLE, edited(edit))
    assert change.restarts == restarts


@pytest.mark.parametrize(("control", "restarts"), [("p2", False), ("p1", True), ("p3", True)])
def test_a_route_may_change_without_a_restart_only_if_control_changes_alike(control, restarts):
    text = "flag: {key: f, type: json, variations: {control: {promptVersion: %s}, new: {promptVersion: %s}}}"
    assert {change.restarts for change in diff(text % ("p1", "p1"), text % (control, "p2"))} == {restarts}


def test_the_next_experiment_breaks_nothing_after_a_cleanup():
    [change] = diff(
        EXAMPLE, edited((f"key: {load_contract(EXAMPLE, 'flag.yaml').experiment_key}", "key: next")), "2026-07-13"
    )
    assert (change.effect, change.restarts) == ("epoch", False)
