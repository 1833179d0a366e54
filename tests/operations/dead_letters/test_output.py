"""How dead letters are counted and shown."""

import json
import unicodedata
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from cli.dlq import output
from contracts.dead_letters import DeadLetter
from contracts.text.one_line import safe_bytes, safe_text
from operations.dead_letters.decisions import ReplayDecision
from operations.dead_letters.summary import ReplaySummary
from tests.support.dead_letters.letters import LATER, letter
from tests.support.terminal import printed

MINUTE = 60_000_000

texts = st.text(max_size=12) | st.sampled_from(["\x1b[2J", "\x9b31m", "\u202eevil", "\r\n", "\x07", "[bold]x[/bold]"])
values = st.none() | st.binary(max_size=40) | texts.map(str.encode)


def harmless(text: str) -> bool:
    """Return whether the text has no characters that control a terminal."""
    return not any(unicodedata.category(each).startswith(("C", "Zl", "Zp")) for each in text)


@given(text=st.text())
def test_safe_text_has_no_control_character_and_keeps_the_rest(text: str) -> None:
    assert harmless(safe_text(text))
    if harmless(text):
        assert safe_text(text) == text


def test_escape_codes_are_shown_as_escapes() -> None:
    assert safe_text("\x1b]0;pwned\x07 \u202etxt\n") == r"\x1b]0;pwned\x07 \u202etxt\n"
    assert safe_bytes(b"\xff\x1b[31mr\xc3\xa9d") == r"\xff\x1b[31mréd"
    assert safe_bytes(None) == "(none)"


@given(text=texts, key=values, value=values)
def test_control_characters_of_a_record_never_reach_the_terminal(
    text: str, key: bytes | None, value: bytes | None
) -> None:
    details = json.dumps([{"type": text, "loc": [text], "msg": text}])
    names: dict[str, Any] = dict.fromkeys(("topic", "reason", "message", "flag", "variation", "group", "version"), text)
    hostile = letter(value, key=key, details=details, original_headers=[(text, value)], **names)
    summary = ReplaySummary()
    summary.add(hostile, ReplayDecision("refused", text))
    tables = [
        output.letter_table(hostile),
        output.groups_table(output.count_letters([hostile], LATER), LATER),
        summary.as_table(dry_run=True),
    ]
    assert [line for table in tables for line in printed(table) if not harmless(line)] == []


def test_a_letter_is_shown_field_by_field() -> None:
    details = [
        {"type": "missing", "loc": ["variation"], "msg": "Field required"},
        {"type": "extra_forbidden", "loc": ["a", 0], "msg": "Extra inputs are not permitted"},
    ]
    shown = letter(
        b'{"flagKey": "route"}',
        original_headers=[("trace", b"7\x07")],
        reason="schema_violation",
        message="variation: Field required (and 1 more)",
        details=json.dumps(details),
        flag="route",
    )
    assert printed(output.letter_table(shown)) == [
        "record       outcomes/0/7",
        "reason       schema_violation",
        "  variation  Field required",
        "  a.0        Extra inputs are not permitted",
        "flag         route",
        "variation    -",
        "published    2026-06-07T12:00:00.000Z",
        "rejected     2026-06-07T12:01:00.000Z by consumer group evidence, version 1",
        "replays      0",
        "key          k",
        r"header       trace: 7\x07",
        'value        {"flagKey": "route"}',
    ]


def test_a_truncated_letter_is_marked() -> None:
    assert printed(output.letter_table(letter(b"12345", cut=(10**6, "ab"))))[-1].split(maxsplit=1) == [
        "the",
        "rest of its 1,000,000 bytes was cut off",
    ]


@pytest.mark.parametrize("details", ["", "{", "[1]", '{"a": 1}', '[{"loc": [], "msg": "m"}]', "[" * 100_000])
def test_malformed_error_details_of_a_dead_letter_are_left_out(details: str) -> None:
    assert output.letter_json(letter(details=details))["errors"] == []


def test_values_that_are_not_text_are_base64_in_json() -> None:
    shown = output.letter_json(letter(b"\xff"))
    assert (shown["value"], shown["key"], shown["record"]) == ({"base64": "/w=="}, "k", "outcomes/0/7")


def made(offset: int, minutes_ago: int = 0, **changes: Any) -> DeadLetter:
    return letter(offset=offset, failed_at_us=LATER - minutes_ago * MINUTE, message=f"m{offset}", **changes)


def test_letters_are_counted_by_topic_reason_flag_and_variation() -> None:
    control: dict[str, Any] = {"reason": "late", "flag": "route", "variation": "control"}
    letters = [
        made(0, 30, **control),
        made(1, **control),
        made(2, 2, **control),
        made(3, **control | {"variation": "b"}),
    ]
    first, second = output.count_letters(letters, LATER + 5 * MINUTE)
    assert (first.letters, first.recent) == (3, 2)
    assert (first.first, first.last) == (LATER - 30 * MINUTE, LATER)
    assert (first.example, first.message) == ("outcomes/0/1", "m1")
    assert (second.variation, second.letters) == ("b", 1)
    assert printed(output.groups_table([first], LATER + 5 * MINUTE)) == [
        "3  late               route  control",
        "   newest outcomes/0/1 5 min ago, first 35 min ago; last 10m: 2",
    ]
    assert output.groups_json([first])[0]["newest"] == "outcomes/0/1"


def test_a_stray_space_in_a_variation_is_visible() -> None:
    groups = output.count_letters([made(0, flag="route", variation="control ")], LATER)
    assert printed(output.groups_table(groups, LATER))[0].endswith("route  'control '")


def test_the_list_of_letters_fits_a_narrow_terminal() -> None:
    group = output.LetterGroup("outcomes", "unknown_variation", "support_answer_model_route", "candidate")
    group.letters, group.recent, group.position = 98_271, 12_004, (1, "outcomes", 11, 346810)
    group.first = group.last = LATER
    assert len(Console(width=80).render_lines(output.groups_table([group], LATER + 45 * MINUTE))) == 2


def test_the_number_of_dead_letter_groups_is_limited() -> None:
    groups = output.count_letters((made(number, flag=f"flag-{number}") for number in range(1_100)), LATER)
    assert (len(groups), groups[0].flag, groups[0].letters) == (1_001, "(others)", 100)
    summary = ReplaySummary()
    for number in range(150):
        summary.add(made(number), ReplayDecision("refused", f"no flag {number}"))
    assert len(summary.letters) == 101
    assert summary.letters["refused", "other problems"] == 50


def test_a_summary_counts_the_letters_of_each_decision() -> None:
    unknown = ReplayDecision("refused", "unknown_flag: flagKey: no such flag 'x'")
    summary = ReplaySummary()
    for number, decision in enumerate([unknown, ReplayDecision("send"), unknown, ReplayDecision("joined")]):
        summary.add(made(number), decision)
    assert summary.has_unresolved
    assert printed(summary.as_table(dry_run=True)) == [
        "letters                 why                                                               example",
        "      1  would be sent  valid now                                                         outcomes/0/1",
        "      1  skipped        in a fact already                                                 outcomes/0/3",
        "      2  not sent       would be rejected again: unknown_flag: flagKey: no such flag 'x'  outcomes/0/0",
    ]
    assert summary.as_json(dry_run=False) == {
        "dry_run": False,
        "sent": 1,
        "decisions": [
            {"decision": "send", "problem": "", "letters": 1, "example": "outcomes/0/1"},
            {"decision": "joined", "problem": "", "letters": 1, "example": "outcomes/0/3"},
            {"decision": "refused", "problem": unknown.problem, "letters": 2, "example": "outcomes/0/0"},
        ],
    }


def test_letters_are_grouped_by_the_field_that_is_wrong() -> None:
    paths = [["unitId"], ["attributes", "a"], ["attributes", "b"], []]
    letters = [letter(b"{}", details=json.dumps([{"type": "t", "loc": path, "msg": "m"}])) for path in paths]
    groups = output.count_letters(letters, LATER)
    assert {group["field"]: group["letters"] for group in output.groups_json(groups)} == {
        "attributes": 2,
        "unitId": 1,
        None: 1,
    }
    assert "field attributes" in printed(output.groups_table(groups, LATER))[1]


@pytest.mark.parametrize(
    ("old", "warns"), [({"null": 40}, True), ({'"a"': 1, '"b"': 1}, True), ({"null": 1}, False), ({'"a"': 40}, False)]
)
def test_setting_one_unit_id_on_different_records_gives_a_warning(old: dict[str, int], warns) -> None:
    warnings = output.merge_warnings({"unitId": Counter(old)}, {"unitId": "u"})
    assert ["--rename FIELD=unitId" in warning for warning in warnings] == [True] * warns


def test_letters_that_need_a_person_are_listed_first() -> None:
    reasons = ["late"] * 3 + ["no_exposure"] * 2 + ["not_json"]
    groups = output.count_letters((made(number, reason=reason) for number, reason in enumerate(reasons)), LATER)
    assert [group.reason for group in groups] == ["not_json", "no_exposure", "late"]
