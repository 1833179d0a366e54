"""Figures as people read them."""

import pytest

from contracts.durations import format_duration, parse_duration
from contracts.text.formatting import amount, count_of, duration, with_article


@pytest.mark.parametrize(
    ("length", "text"),
    [
        ("0s", "0 seconds"),
        ("1s", "1 second"),
        ("5s400ms", "5 seconds"),
        ("45s", "45 seconds"),
        ("61s", "1 minute"),
        ("90s", "90 seconds"),
        ("15m20s", "15 minutes"),
        ("90m", "90 minutes"),
        ("5h30m", "5.5 hours"),
        ("24h", "1 day"),
        ("36h", "36 hours"),
        ("2000d", "2,000 days"),
    ],
)
def test_a_duration_is_formatted_with_a_single_unit(length, text):
    assert duration(parse_duration(length)) == text


def test_a_clock_that_is_behind_gives_no_negative_age():
    assert duration(-5_000_000) == "0 seconds"


@pytest.mark.parametrize("text", ["7d", "36h", "90m", "90s", "1500ms"])
def test_a_duration_is_formatted_in_flag_file_notation(text):
    assert format_duration(parse_duration(text)) == text


@pytest.mark.parametrize(
    ("value", "kind", "text"),
    [
        (None, "share", "–"),
        (0.6, "proportion", "60.0%"),
        (0.0525, "share", "5.25%"),
        (12, "relative", "1,200%"),
        (-0.025, "points", "−2.5 points"),
        (10, "minutes", "10 min"),
        (0.000025, "mean", "0.000025"),
        (999.7, "mean", "1,000"),
        (12345.6, "mean", "12,346"),
        (-3.134e197, "mean", "−3.13e+197"),
        (float("inf"), "mean", "Infinity"),
    ],
)
def test_a_value_is_formatted_according_to_its_kind(value, kind, text):
    assert amount(value, kind) == text


def test_nouns_agree_with_their_number_and_article():
    assert [count_of(number, "row") for number in (0, 1, 1200)] == ["0 rows", "1 row", "1,200 rows"]
    phrases = ["an unsafe_answer", "a user", "a unit", "an unidentified_user", "an account", "a confirmed error"]
    assert [with_article(phrase.partition(" ")[2]) for phrase in phrases] == phrases
