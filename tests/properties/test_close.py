"""Compares the close with the oracle for any order of arrival, closes, checkpoints, crashes and merged segments."""

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from tests.support.join.chain import close_whole, published, rows_of, waiting
from tests.support.join.comparing import differences, fates
from tests.support.join.flags import GROWING
from tests.support.join.oracle import Rows
from tests.support.join.running import disagreements, new_chain, oracle_rows, with_last_close, with_one_unmatched_reason
from tests.support.join.simulate import stream
from tests.support.join.streams import (
    Arrive,
    Checkpoint,
    Choices,
    Close,
    Crash,
    Merge,
    Step,
    any_steps,
    draw_events,
    drawn,
    in_order_of_arrival,
    punctual_steps,
    steps_with_growth,
)

SIZE = 10

# A close takes at least 0.1 s, so these tests run an eighth of the profile's examples.
SOME = settings(
    max_examples=max(1, settings().max_examples // 8),
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


def any_stream(choices: Choices) -> list[Step]:
    """Return a complete stream with many late events."""
    return with_last_close(any_steps(choices, draw_events(choices, SIZE)))


def punctual_stream(choices: Choices) -> list[Step]:
    """Return a complete stream without late events."""
    return with_last_close(punctual_steps(choices, draw_events(choices, SIZE)))


def growing_stream(choices: Choices) -> list[Step]:
    """Return a complete stream with windows that grow."""
    return with_last_close(steps_with_growth(choices, SIZE), GROWING[:1])


def chain_rows(steps: Sequence[Step]) -> Rows:
    """Return all rows that a chain publishes for the steps."""
    chain, rows = new_chain(), Rows()
    for step in steps:
        match step:
            case Arrive(event):
                chain.arrive([event])
            case Checkpoint():
                chain.checkpoint()
            case Merge():
                chain.merge()
            case Crash():
                chain.arrive(chain.crash())
            case Close(watermark):
                rows.extend(chain.close(watermark, **step.how))
    return rows


@SOME
@given(drawn(any_stream))
def test_the_close_equals_the_oracle(steps: list[Step]) -> None:
    assert not disagreements(steps)


@SOME
@given(drawn(punctual_stream))
def test_the_close_equals_the_oracle_without_late_events(steps: list[Step]) -> None:
    assert not disagreements(steps)


@SOME
@given(drawn(growing_stream))
def test_the_close_equals_the_oracle_while_windows_grow(steps: list[Step]) -> None:
    assert not disagreements(steps, GROWING[:1], seen_as=with_one_unmatched_reason)


@SOME
@given(drawn(any_stream), st.sampled_from([1, 1_000, 3_000]))
def test_splitting_a_close_into_parts_does_not_change_its_result(steps: list[Step], memory: int) -> None:
    """Events that do not fit into memory are decided unit by unit, and written in pieces."""
    assert not disagreements(steps, memory=memory)


@SOME
@given(drawn(any_stream))
def test_selecting_events_does_not_change_the_result(steps: list[Step]) -> None:
    """Short streams have so many due events that a close would otherwise read all."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pipeline.join.selection._SELECT_ALL_RATIO", 0)
        assert not disagreements(steps)


@SOME
@given(drawn(any_stream))
def test_the_close_gives_the_same_result_from_files_and_from_memory(steps: list[Step]) -> None:
    """Segments and residue may be Parquet files."""
    with TemporaryDirectory() as directory:
        assert not disagreements(steps, directory=Path(directory))


@pytest.mark.nightly
@pytest.mark.slow
@SOME
@given(st.integers(0, 2**32))
@example(2273)  # a window grows after its residue was deleted
def test_the_close_equals_the_oracle_with_many_units(seed: int) -> None:
    """Units of a partition are independent. To reduce a failure, run `tests.support.join.simulate`."""
    _, steps, used, seen_as = stream(seed)
    assert not disagreements(steps, used, seen_as=seen_as)


@SOME
@given(drawn(punctual_stream))
def test_many_closes_publish_the_same_rows_as_one_close(steps: list[Step]) -> None:
    """Without late events, the result does not depend on when closes ran."""
    arrivals = [step for step in steps if isinstance(step, Arrive)]
    assert not differences(chain_rows(with_last_close(arrivals)), chain_rows(steps))


@SOME
@given(drawn(any_stream))
def test_every_event_has_exactly_one_fate(steps: list[Step]) -> None:
    expected = {(step.event.topic, step.event.offset): 1 for step in steps if isinstance(step, Arrive)}
    assert fates(chain_rows(steps)) == expected


@SOME
@given(drawn(any_stream))
def test_late_events_change_no_fact(steps: list[Step]) -> None:
    """A run without the late events publishes the same rows."""
    rows = oracle_rows(steps)
    late = {(row["topic"], row["offset"]) for row in rows.unjoined if row["reason"] == "late"}
    kept = [s for s in steps if not (isinstance(s, Arrive) and (s.event.topic, s.event.offset) in late)]
    rows.unjoined[:] = [row for row in rows.unjoined if row["reason"] != "late"]
    rows.dead_letters[:] = [row for row in rows.dead_letters if row["reason"] != "late"]
    assert not differences(rows, chain_rows(kept))


@SOME
@given(drawn(any_stream))
def test_checkpoints_and_crashes_between_closes_change_nothing(steps: list[Step]) -> None:
    """Events are decided the same whether they are buffered, in segments, merged or read again."""
    without = [step for step in steps if isinstance(step, Arrive | Close)]
    every: list[Step] = [item for step in without for item in (step, Checkpoint(), Merge())]
    expected = chain_rows(steps)
    assert not differences(expected, chain_rows(without))
    assert not differences(expected, chain_rows(every))


@SOME
@given(drawn(any_stream))
def test_a_close_repeated_after_a_crash_gives_the_same_result(steps: list[Step]) -> None:
    """The close is a function of its input, so the retry of an uncommitted close gives the same result."""
    chain = new_chain()
    for step in steps:
        match step:
            case Arrive(event):
                chain.arrive([event])
            case Close(watermark):
                given = chain.given(watermark, **step.how)
                first, second = close_whole(given), close_whole(given)
                assert not differences(published(first), published(second))
                assert first.horizons == second.horizons
                assert rows_of(waiting(given, first)) == rows_of(waiting(given, second))
                chain.commit(given, second)
            case _:
                pass


def unfinished_stream(choices: Choices) -> list[Step]:
    """Return a stream without a last close."""
    return any_steps(choices, in_order_of_arrival(draw_events(choices, SIZE)))


@SOME
@given(drawn(unfinished_stream))
def test_a_close_of_everything_leaves_nothing_open(steps: list[Step]) -> None:
    chain = new_chain()
    reached = 0
    for step in steps:
        match step:
            case Arrive(event):
                chain.arrive([event])
            case Close(watermark):
                chain.close(watermark, **step.how)
                reached = watermark
            case _:
                pass
    given = chain.given(reached, everything=True)
    closed = close_whole(given)
    assert waiting(given, closed).num_rows == 0
    chain.commit(given, closed)
    assert not chain.open_tables
