"""Which dead letters the options choose."""

import pytest

from contracts.errors import SettingsError
from contracts.times import parse_time_or_age, parse_time_range
from operations.dead_letters.reading import DeadLetterFilter
from tests.support.dead_letters.letters import LATER, letter
from tests.support.pipeline.lab import HOUR, NOON


@pytest.mark.parametrize(
    ("chosen", "matches"),
    [
        pytest.param(DeadLetterFilter(), True, id="all"),
        pytest.param(DeadLetterFilter(reasons=("late", "not_json")), True, id="reason"),
        pytest.param(DeadLetterFilter(reasons=("late",)), False, id="another reason"),
        pytest.param(DeadLetterFilter(flags=("route",)), True, id="flag"),
        pytest.param(DeadLetterFilter(flags=("other",)), False, id="another flag"),
        pytest.param(DeadLetterFilter(origins=("outcomes/0/7",)), True, id="place"),
        pytest.param(DeadLetterFilter(origins=("outcomes/0/8",)), False, id="another place"),
        pytest.param(DeadLetterFilter(since=LATER), True, id="since then"),
        pytest.param(DeadLetterFilter(since=LATER + 1), False, id="since later"),
        pytest.param(DeadLetterFilter(until=LATER), False, id="until then"),
        pytest.param(DeadLetterFilter(until=LATER + 1), True, id="until later"),
        pytest.param(DeadLetterFilter(reasons=("not_json",), flags=("other",)), False, id="one of two"),
    ],
)
def test_a_letter_must_match_every_option(chosen: DeadLetterFilter, matches: bool) -> None:  # noqa: FBT001
    assert chosen.matches(letter(flag="route")) is matches


def test_a_time_option_accepts_a_timestamp_or_an_age() -> None:
    assert parse_time_or_age(None, NOON) is None
    assert parse_time_or_age("2h", NOON) == NOON - 2 * HOUR
    assert parse_time_or_age("2026-06-07T12:00:00Z", 0) == NOON
    with pytest.raises(SettingsError, match="'yesterday' is not a time; write 2026"):
        parse_time_or_age("yesterday", NOON)


def test_the_error_for_an_unknown_reason_lists_the_valid_reasons() -> None:
    with pytest.raises(SettingsError, match="'lat' is not a reason; the reasons are bad_framing, future_timestamp, "):
        DeadLetterFilter(reasons=("lat",))


@pytest.mark.parametrize("text", ["outcomes", "outcomes/5", "outcomes/5/x", "outcomes/5/9-30", "a b/1/2", "\x1b/1/2"])
def test_a_position_needs_topic_partition_and_offset(text: str) -> None:
    with pytest.raises(SettingsError, match="is not the position of a record; write it as outcomes/5/17"):
        DeadLetterFilter(origins=(text,))


@pytest.mark.parametrize(
    ("since", "until", "hours"),
    [("10:00", "10:30", (-2, -1.5)), ("11:30", "12:30", (-0.5, 0.5)), ("23:00", "1:00:00", (-13, -11))],
)
def test_a_time_of_day_is_its_last_occurrence_and_until_follows_since(since, until, hours):
    assert parse_time_range(since, until, NOON) == tuple(NOON + hour * HOUR for hour in hours)
