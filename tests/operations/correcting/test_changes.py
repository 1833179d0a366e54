"""`--scale`, `--set` and `--rename` change an outcome's numbers, and its listed calls follow."""

import msgspec
import pytest

from contracts.errors import SettingsError
from contracts.wire.markers import CALLS_FIELD
from operations.correcting.changes import apply_changes, parse_changes


def change(outcome, scale=(), assign=()):
    return apply_changes(outcome, parse_changes(scale, assign))


@pytest.mark.parametrize(
    ("before", "scale", "assign", "after"),
    [
        ({"estimatedCost": 1.4}, ["estimatedCost=0.01"], [], {"estimatedCost": 0.014}),
        ({"estimated_cost": 2}, ["estimatedCost=0.5"], [], {"estimated_cost": 1}),
        ({"latencyMs": 2, "latency_ms": 3}, ["latency_ms=1e3"], [], {"latencyMs": 2000, "latency_ms": 3000}),
        ({"task_value": 2}, ["taskValue=2"], [], {"task_value": 2}),
        ({}, ["estimatedCost=0.01"], ["solved=TRUE"], {"solved": 1}),
        ({"solved": 1, "stars": 5}, [], ["solved=false", "stars="], {"solved": 0}),
        ({"evidence.unreadable.stars": 1}, [], ["stars=3"], {"stars": 3}),
    ],
)
def test_numbers_are_scaled_set_and_removed(before, scale, assign, after):
    assert change(before, scale, assign) == after


@pytest.mark.parametrize(
    ("total", "costs", "scale", "assign", "expected"),
    [
        (4, [1, None, 3], ["estimatedCost=0.01"], [], [0.01, None, 0.03]),
        (None, [1, None], ["estimatedCost=0.01"], [], [0.01, None]),
        (4, [1, 3], [], ["estimatedCost=1"], [0.25, 0.75]),
        (4, [1, 3], [], ["estimatedCost="], [None, None]),
        (0, [0, 0], [], ["estimatedCost=1"], [None, None]),
        (0, [0, 0], [], ["estimatedCost=0"], [0, 0]),
        (None, [None], [], ["estimatedCost=1"], [1]),
        (4, [1, 3], ["inputTokens=2"], ["solved=1"], [1, 3]),
    ],
)
def test_listed_calls_follow_their_total(total, costs, scale, assign, expected):
    calls = [{"model": "m"} | ({} if cost is None else {"estimatedCost": cost}) for cost in costs]
    outcome = {CALLS_FIELD: msgspec.Raw(msgspec.json.encode(calls))} | (
        {} if total is None else {"estimatedCost": total}
    )

    changed = msgspec.json.decode(change(outcome, scale, assign)[CALLS_FIELD])
    assert [call.get("estimatedCost") for call in changed] == expected
    assert {call["model"] for call in changed} == {"m"}


@pytest.mark.parametrize(
    ("scale", "assign", "message"),
    [
        ([], [], "nothing to correct"),
        (["estimatedCost"], [], "needs a field and a value"),
        (["estimatedCost="], [], "has no factor"),
        (["estimatedCost=nan"], [], "has no factor"),
        ([], ["solved=yes"], "has no number"),
        ([], ["unit_id=7"], "cannot change unit_id"),
        ([], ["evidence.version=7"], "cannot change evidence.version"),
        (["latency_ms=2"], ["latencyMs=1"], "latencyMs is changed twice"),
    ],
)
def test_a_wrong_change_is_refused(scale, assign, message):
    with pytest.raises(SettingsError, match=message):
        parse_changes(scale, assign)


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ({"time_ms": 5}, {"latencyMs": 5}),
        ({"time_ms": 5, "evidence.unreadable.latencyMs": 1}, {"latencyMs": 5}),
        ({"time_ms": 5, "latency_ms": 7}, {"time_ms": 5, "latency_ms": 7}),
        ({"other": 5}, {"other": 5}),
    ],
)
def test_a_rename_overwrites_no_number(outcome, expected):
    assert apply_changes(outcome, parse_changes((), (), ["time_ms=latency_ms"])) == expected


@pytest.mark.parametrize(
    ("scale", "renames", "message"),
    [
        ([], ["a="], "has no other name"),
        ([], ["latency_ms=latencyMs"], "has no other name"),
        ([], ["a=unitId"], "cannot change unitId"),
        ([], ["a=b", "a=c"], "a is renamed twice"),
        ([], ["a=b", "b=a"], "b is a new name, and is changed too"),
        (["b=0.01"], ["a=b"], "b is a new name, and is changed too; change a instead"),
    ],
)
def test_a_wrong_rename_is_refused(scale, renames, message):
    with pytest.raises(SettingsError, match=message):
        parse_changes(scale, (), renames)
