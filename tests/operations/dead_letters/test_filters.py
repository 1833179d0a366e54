"""Which dead letters the options choose."""

import pytest

from contracts.errors import SettingsError
from operations.dead_letters.reading import Filter, parse_moment
from tests.support.dead_letters.letters import LATER, letter
from tests.support.pipeline.lab import HOUR, NOON


@pytest.mark.parametrize(
    ("chosen", "matches"),
    [
        pytest.param(Filter(), True, id="all"),
        pytest.param(Filter(reasons=("late", "not_json")), True, id="reason"),
        pytest.param(Filter(reasons=("late",)), False, id="another reason"),
        pytest.param(Filter(flags=("route",)), True, id="flag"),
        pytest.param(Filter(flags=("other",)), False, id="another flag"),
        pytest.param(Filter(origins=("outcomes/0/7",)), True, id="place"),
        pytest.param(Filter(origins=("outcomes/0/8",)), False, id="another place"),
        pytest.param(Filter(since=LATER), True, id="since then"),
        pytest.param(Filter(since=LATER + 1), False, id="since later"),
        pytest.param(Filter(until=LATER), False, id="until then"),
        pytest.param(Filter(until=LATER + 1), True, id="until later"),
        pytest.param(Filter(reasons=("not_json",), flags=("other",)), False, id="one of two"),
    ],
)
def test_a_letter_must_match_every_option(chosen: Filter, matches: bool) -> None:  # noqa: FBT001
    assert chosen.matches(letter(flag="route")) is matches


def test_a_moment_is_a_time_or_an_age() -> None:
    assert parse_moment(None, NOON) is None
    assert parse_moment("2h", NOON) == NOON - 2 * HOUR
    assert parse_moment("2026-06-07T12:00:00Z", 0) == NOON
    with pytest.raises(SettingsError, match="'yesterday' is not a time; write 2026"):
        parse_moment("yesterday", NOON)


def test_an_unknown_reason_is_an_error_that_lists_them() -> None:
    with pytest.raises(SettingsError, match="'lat' is not a reason; the reasons are bad_framing, future_timestamp, "):
        Filter(reasons=("lat",))


@pytest.mark.parametrize("text", ["outcomes", "outcomes/5", "outcomes/5/x", "outcomes/5/9-30", "a b/1/2", "\x1b/1/2"])
def test_a_place_has_topic_partition_and_offset(text: str) -> None:
    with pytest.raises(SettingsError, match="is not the place of a record; write it as outcomes/5/17"):
        Filter(origins=(text,))
