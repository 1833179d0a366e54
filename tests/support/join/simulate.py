"""Run many random streams: `python -m tests.support.join.simulate STREAMS SEED`.

Each stream has sixteen independent units. Without late events, the oracle must publish the same rows for two orders of
arrival and different closes. On all streams (with late events, without, and with windows that grow), each close must
equal that of the oracle. Prints the first disagreements, reduced to the necessary steps, and exits 1 if there are any.
"""

import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from contracts.flags import Contract
from tests.support.join.comparing import differences, fates, without_offsets
from tests.support.join.flags import GROWING, STEADY
from tests.support.join.oracle import Rows
from tests.support.join.running import disagreements, oracle_rows, with_last_close, with_one_unmatched_reason
from tests.support.join.streams import (
    Arrive,
    Close,
    Seeded,
    Step,
    any_steps,
    draw_events,
    in_order_of_arrival,
    punctual_steps,
    steps_with_growth,
)

UNITS: Final = 16
EVENTS: Final = 240
_SHOWN: Final = 3
_STEPS: Final = 400  # the most lines printed for a disagreement


def reduced(steps: Sequence[Step], fails: Callable[[Sequence[Step]], bool]) -> list[Step]:
    """Return a minimal list of steps that still fails; leaves out smaller and smaller groups of steps."""
    kept, size = list(steps), max(1, len(steps) // 2)
    while size:
        start, shorter = 0, False
        while start < len(kept):
            attempt = kept[:start] + kept[start + size :]
            if fails(attempt):
                kept, shorter = attempt, True
            else:
                start += size
        size = size if shorter and size == 1 else size // 2
    return kept


def _unordered(seed: int) -> list[str]:
    """Return the differences between two orders of arrival of a stream without late events."""
    choices = Seeded(seed)
    events = draw_events(choices, EVENTS, UNITS, EVENTS, by_body=True)
    often = oracle_rows(with_last_close(punctual_steps(choices, events)))
    once = oracle_rows(with_last_close([Arrive(e) for e in in_order_of_arrival(choices.shuffle(events))]))
    twice = [f"{record} has {count} fates" for record, count in fates(often).items() if count != 1]
    return differences(without_offsets(once), without_offsets(often)) + twice


def stream(seed: int) -> tuple[str, list[Step], Sequence[Contract], Callable[[Rows], Rows]]:
    """Return a stream of many units with about ten closes.

    Returns its kind, its steps, the contracts in use from the start, and a function to apply to rows before comparing.
    """
    choices = Seeded(seed)
    kind = choices.pick(("any", "punctual", "growing"))
    if kind == "growing":
        return (
            kind,
            with_last_close(steps_with_growth(choices, EVENTS, UNITS, EVENTS), GROWING[:1]),
            GROWING[:1],
            with_one_unmatched_reason,
        )
    events = draw_events(choices, EVENTS, UNITS, EVENTS)
    steps = any_steps(choices, events) if kind == "any" else punctual_steps(choices, events)
    return kind, with_last_close(steps), STEADY, lambda rows: rows


def _fails(used: Sequence[Contract], seen_as: Callable[[Rows], Rows], steps: Sequence[Step]) -> bool:
    return bool(disagreements(steps, used, seen_as=seen_as))


def main(arguments: Sequence[str]) -> int:
    """Run the streams, print figures, and return the exit code."""
    streams, seed = int(arguments[0]), int(arguments[1])
    begun, counts, shown = time.monotonic(), Counter[str](), 0
    for number in range(streams):
        found = _unordered(seed * 1_000_000 + number)
        counts["orders compared"] += 1
        counts["orders differing"] += bool(found)
        kind, steps, used, seen_as = stream(seed * 1_000_000 + number)
        expected = oracle_rows(steps, used)
        counts[f"{kind} streams"] += 1
        counts["events"] += sum(isinstance(step, Arrive) for step in steps)
        counts["closes"] += sum(isinstance(step, Close) for step in steps)
        counts["facts"] += len(expected.facts)
        counts.update(row["reason"] for row in expected.unjoined)
        lines = disagreements(steps, used, seen_as=seen_as)
        counts["streams disagreeing"] += bool(lines)
        if (found or lines) and shown < _SHOWN:
            shown += 1
            least = reduced(steps, partial(_fails, used, seen_as)) if lines else []
            report = [f"seed {seed}, stream {number} ({kind})", *map(str, least), *found, *lines]
            sys.stdout.write("\n".join(report[:_STEPS]) + "\n")
    counts["seconds"] = round(time.monotonic() - begun)
    sys.stdout.write("".join(f"{name}: {count}\n" for name, count in counts.items()))
    return int(bool(counts["orders differing"] or counts["streams disagreeing"]))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
