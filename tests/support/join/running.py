"""Runs a stream through the oracle, or through oracle and chain to compare them."""

from collections.abc import Callable, Sequence
from pathlib import Path

from contracts.flags import Contract
from contracts.wire.columns import plain_schema
from pipeline.join.close import DEFAULT_CLOSE_MEMORY
from sinks.formats import tables
from tests.support.join.chain import Chain, published, rows_of, waiting
from tests.support.join.comparing import differences, row_differences
from tests.support.join.events import Event, plain_table
from tests.support.join.flags import CONTRACTS, STEADY
from tests.support.join.oracle import Oracle, Rows
from tests.support.join.streams import ALLOWED_LATENESS, Arrive, Checkpoint, Close, Crash, Merge, Step

PARTITION = 3


def new_oracle(used: Sequence[Contract] = STEADY) -> Oracle:
    """Return an empty oracle."""
    return Oracle(CONTRACTS, ALLOWED_LATENESS, PARTITION, [contract.version for contract in used])


def new_chain(
    used: Sequence[Contract] = STEADY, directory: Path | None = None, memory: int = DEFAULT_CLOSE_MEMORY
) -> Chain:
    """Return an empty chain."""
    versions = [contract.version for contract in used]
    return Chain(CONTRACTS, ALLOWED_LATENESS, PARTITION, versions, directory, memory=memory)


def oracle_rows(steps: Sequence[Step], used: Sequence[Contract] = STEADY) -> Rows:
    """Return all rows that the oracle publishes for the steps."""
    oracle, rows = new_oracle(used), Rows()
    for step in steps:
        match step:
            case Arrive(event):
                oracle.arrive([event])
            case Close(watermark):
                rows.extend(oracle.close(watermark, **step.how))
            case _:
                pass
    return rows


def with_last_close(steps: Sequence[Step], used: Sequence[Contract] = STEADY) -> list[Step]:
    """Return the steps and, if events are left undecided, a close that decides them."""
    oracle, closed_through = new_oracle(used), 0
    for step in steps:
        match step:
            case Arrive(event):
                oracle.arrive([event])
            case Close(watermark):
                oracle.close(watermark, **step.how)
                closed_through = watermark
            case _:
                pass
    last = oracle.closes_through
    return [*steps] if last is None else [*steps, Close(max(last, closed_through))]


def disagreements(
    steps: Sequence[Step],
    used: Sequence[Contract] = STEADY,
    directory: Path | None = None,
    seen_as: Callable[[Rows], Rows] = lambda rows: rows,
    memory: int = DEFAULT_CLOSE_MEMORY,
) -> list[str]:
    """Run oracle and chain in parallel; return the differences of the first close that differs.

    Compares the published rows after `seen_as`, and the state after each close: undecided events, residue, horizons.
    """
    oracle, chain = new_oracle(used), new_chain(used, directory, memory)
    fresh: list[Event] = []
    for number, step in enumerate(steps):
        found: list[str] = []
        match step:
            case Arrive(event):
                oracle.arrive([event])
                chain.arrive([event])
                fresh.append(event)
            case Checkpoint():
                chain.checkpoint()
            case Merge():
                chain.merge()
            case Crash(watermark):
                chain.attempt(watermark)
                chain.arrive(chain.crash())
            case Close(watermark):
                found = _close_both(oracle, chain, fresh, step, seen_as)
                fresh = []
        if found:
            return [f"step {number}: {line}" for line in found]
    return []


def with_one_unmatched_reason(rows: Rows) -> Rows:
    """Return the rows with the same reason for all events without a window.

    Residue is kept for the longest window in use at that time. If a longer one follows, the reason may be `no_exposure`
    instead of `outside_window`. Only the former makes a dead letter.
    """
    unmatched = {"outside_window", "no_exposure"}
    either = {"reason": "unmatched", "is_dead_letter": None}
    unjoined = [row | either if row["reason"] in unmatched else row for row in rows.unjoined]
    return Rows(rows.facts, rows.events, unjoined, [row for row in rows.dead_letters if row["reason"] not in unmatched])


def _close_both(
    oracle: Oracle, chain: Chain, fresh: Sequence[Event], step: Close, seen_as: Callable[[Rows], Rows]
) -> list[str]:
    given = chain.given(step.watermark, **step.how)
    closed = chain.attempt(step.watermark, **step.how)
    chain.commit(given, closed)
    expected = oracle.close(step.watermark, **step.how)
    still_open = {(event.topic, event.offset) for event in oracle.undecided}
    undecided = [event for event in fresh if (event.topic, event.offset) in still_open]
    windows = [
        {name: fact[name] for name in ("flag_key", "unit_id", "variation", "window_start", "window_end")}
        for fact in expected.facts
    ]
    lines = differences(seen_as(expected), seen_as(published(closed)))
    lines += row_differences("undecided", rows_of(plain_table(undecided)), rows_of(waiting(given, closed)))
    lines += row_differences("residue", windows, rows_of(closed.residue))
    schemas = {"facts": tables.FACTS, "events": tables.EVENTS, "unjoined": tables.UNJOINED}
    lines += [
        f"{name}: schema differs"
        for name, kind in schemas.items()
        if not plain_schema(getattr(closed, name).schema).equals(kind)
    ]
    for flag_key, horizon in chain.horizons.items():
        decided = oracle.decided_through(flag_key)
        if horizon.decided_through != decided:
            lines.append(f"horizon of {flag_key}: missing {decided} unexpected {horizon.decided_through}")
    return lines
