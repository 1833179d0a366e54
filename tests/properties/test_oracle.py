"""Properties of the join, tested with the oracle alone. It is fast, so these tests run more examples."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from operations.audit.join import join
from tests.support.join.comparing import TABLES, differences, fates, without_offsets
from tests.support.join.flags import CONTRACTS, GROWING
from tests.support.join.oracle import Rows
from tests.support.join.running import PARTITION, new_oracle, oracle_rows, with_last_close
from tests.support.join.streams import (
    Arrive,
    Choices,
    Close,
    Seeded,
    Step,
    any_steps,
    draw_events,
    drawn,
    in_order_of_arrival,
    punctual_steps,
    steps_with_growth,
)

OFTEN = settings(max_examples=3 * settings().max_examples)


def two_orders(choices: Choices) -> tuple[list[Step], list[Step]]:
    """Return the same stream in two orders of arrival: one with many closes, one with a single close at the end."""
    events = draw_events(choices, 12, by_body=True)
    arrivals = in_order_of_arrival(choices.shuffle(events))
    return with_last_close(punctual_steps(choices, events)), with_last_close([Arrive(e) for e in arrivals])


def any_stream(choices: Choices) -> list[Step]:
    """Return a complete stream with many late events."""
    return with_last_close(any_steps(choices, draw_events(choices, 12)))


def growing_stream(choices: Choices) -> list[Step]:
    """Return a complete stream with windows that grow."""
    return with_last_close(steps_with_growth(choices, 12), GROWING[:1])


@pytest.mark.slow
@OFTEN
@given(drawn(two_orders))
def test_facts_do_not_depend_on_the_order_of_arrival_or_on_when_closes_ran(
    steps: tuple[list[Step], list[Step]],
) -> None:
    """Without late events, the published rows depend only on the set of events."""
    often, once = map(oracle_rows, steps)
    assert not differences(without_offsets(once), without_offsets(often))


@pytest.mark.slow
@OFTEN
@given(drawn(any_stream))
def test_every_event_has_exactly_one_fate(steps: list[Step]) -> None:
    expected = {(step.event.topic, step.event.offset): 1 for step in steps if isinstance(step, Arrive)}
    assert fates(oracle_rows(steps)) == expected


@pytest.mark.slow
@OFTEN
@given(drawn(growing_stream))
def test_every_event_has_exactly_one_fate_while_windows_grow(steps: list[Step]) -> None:
    """A longer window must not reopen decided events or lose undecided ones."""
    expected = {(step.event.topic, step.event.offset): 1 for step in steps if isinstance(step, Arrive)}
    assert fates(oracle_rows(steps, GROWING[:1])) == expected


@pytest.mark.slow
@OFTEN
@given(drawn(any_stream))
def test_late_events_change_no_fact(steps: list[Step]) -> None:
    """A run without the late events publishes the same rows."""
    rows = oracle_rows(steps)
    late = {(row["topic"], row["offset"]) for row in rows.unjoined if row["reason"] == "late"}
    kept = [s for s in steps if not (isinstance(s, Arrive) and (s.event.topic, s.event.offset) in late)]
    rows.unjoined[:] = [row for row in rows.unjoined if row["reason"] != "late"]
    rows.dead_letters[:] = [row for row in rows.dead_letters if row["reason"] != "late"]
    assert not differences(rows, oracle_rows(kept))


@pytest.mark.slow
@OFTEN
@given(drawn(any_stream))
def test_skipping_closes_in_the_audit_does_not_change_its_result(steps: list[Step]) -> None:
    """For each unit, the audit runs only the closes at which events arrive or windows end."""
    oracle, rows, closes = new_oracle(), Rows(), 0
    units: dict[tuple[str, str], dict[int, list[Any]]] = {}
    for step in steps:
        match step:
            case Arrive(event):
                oracle.arrive([event])
                units.setdefault((event.flag_key, event.unit_id), {}).setdefault(closes, []).append(event)
            case Close(watermark):
                rows.extend(oracle.close(watermark, **step.how))
                closes += 1
            case _:
                pass
    skipping = Rows()
    for (flag_key, _), arrivals in units.items():
        found, still_open = join(arrivals, oracle.closes_of(flag_key), CONTRACTS, PARTITION)
        skipping.extend(Rows(found.facts, found.events, found.unjoined))
        assert not still_open
    for fact in skipping.facts:
        del fact["partition"], fact["checkpoint"]
    assert not differences(rows, skipping, TABLES[:3])


@OFTEN
@given(st.integers(0, 2**32), st.integers(1, 4))
def test_a_close_where_nothing_is_due_changes_nothing(seed: int, times: int) -> None:
    """Closing again at the same watermark publishes nothing."""
    steps = any_steps(Seeded(seed), draw_events(Seeded(seed), 12))
    oracle = new_oracle()
    for step in steps:
        match step:
            case Arrive(event):
                oracle.arrive([event])
            case Close(watermark):
                oracle.close(watermark, **step.how)
                for _ in range(times):
                    again = oracle.close(watermark, **step.how)
                    assert again == Rows()
            case _:
                pass
