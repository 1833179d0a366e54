"""Finds the metrics that a decision still waits for, and when the wait should end."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from readout.result import BaseReadout, FullReadout, MetricRow, NextStep

NEVER: Final = datetime.max.replace(tzinfo=UTC)

OPEN_VERDICTS: Final = ("open", "too_few")

_UNDECIDED_STEPS: Final[Sequence[NextStep]] = ("continue", "pause", "start_test", "resume", "keep_control")


def undecided_rows(readout: FullReadout, verdicts: tuple[str, ...]) -> Iterator[MetricRow]:
    """Yield the primary and guardrail metrics that have one of these verdicts, and could be worse than their margin.

    Candidates that have won or are rolled back are left out, and so is internal traffic.
    """
    if readout.compared_state == "internal":
        return
    for row in readout.metrics:
        affects_decision = row.role != "other" and readout.next_steps[row.variation] in _UNDECIDED_STEPS
        may_exceed_margin = row.could_lose is None or row.could_lose >= row.allowed.amount
        if affects_decision and row.verdict in verdicts and may_exceed_margin:
            yield row


def expected_decision_time(readout: FullReadout) -> datetime | None:
    """Return when the test will have enough data for a decision; `NEVER` if that is not foreseeable.

    Return None if the decision is not waiting for more units, or also waits for later visits.
    """
    if readout.compared_state != "ab" or any(proof.blocks for proof in readout.proofs):
        return None
    open_rows = [*undecided_rows(readout, OPEN_VERDICTS)]
    if any(row.counts_later_visits for row in open_rows):
        return None

    times = [row.ready_at or NEVER for row in open_rows]
    if readout.needed:  # minimumUnits
        times.append(readout.needed.ready_at or NEVER)
    if readout.runs_until:  # minimumDays
        times.append(readout.runs_until)
    return max(times, default=None)


def has_ended(readout: FullReadout, variation: str) -> bool:
    """Return whether a variation's comparison has ended, so that no new units enter it."""
    return any(reason.rule == "ended" and reason.variation == variation for reason in readout.reasons)


def far_worse(readout: BaseReadout) -> list[tuple[str, str]]:
    """Return the metrics whose provisional values are far worse than control's, each with its variation."""
    harms = readout.harms if isinstance(readout, FullReadout) else ()
    return [(harm.metric, harm.variation) for harm in harms if harm.kind == "far_worse"]
