"""Decides whether a winner that was rolled back may return to all users through a canary, without a new test.

A provider's failures say nothing about the verdict of a test. Any other harm does, and so does another route.
"""

from collections.abc import Iterable
from typing import NamedTuple

from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from readout.format import moment
from readout.release_result import ObservedPlan
from readout.result import BaseReadout, FullReadout
from signals.rules.harms import is_about_failures
from signals.signal import Signal


class WayBack(NamedTuple):
    """A winner's right to return."""

    win: Step
    because: str


def find_outage(flag: PlannedFlag, signals: Iterable[Signal]) -> Signal | None:
    """Return the signal about failures during which a winner was stopped; None if it has caused other harm too."""
    history = flag.history
    stop = next((step for step in history.attempt if step.kind == "stop"), history.stop)
    if history.win is None or stop is None or not history.is_stopped:
        return None

    since_win = (signal for signal in signals if signal.time >= history.win.since_us)
    harms = [
        signal for signal in since_win if signal.severity == "severe" and signal.variation in {flag.candidate, None}
    ]
    if not all(map(is_about_failures, harms)):
        return None
    return next((signal for signal in harms if _has_caused(signal, stop)), None)


def find_way_back(flag: PlannedFlag, readout: BaseReadout, observed: ObservedPlan) -> WayBack | None:
    """Return the way back of a stopped winner; None if it needs a test."""
    win = flag.history.win
    reasons = readout.reasons if isinstance(readout, FullReadout) else ()
    # A second outage also spoils the metrics of a canary on the way back. The next canary judges them anew.
    has_worse_metric = any(reason.rule == "worse" for reason in reasons) and not flag.history.is_return
    if win is None or observed.outage is None or has_worse_metric:
        return None
    return WayBack(
        win,
        f"{flag.candidate} got all users on {moment(win.since or win.approved_at)} UTC, and was rolled back for "
        f"failures (incident {observed.outage[:8]}). Its route is unchanged, so it needs no new test.",
    )


def _has_caused(signal: Signal, stop: Step) -> bool:
    """Return whether a signal has ordered a stop, or was open when a person ordered it."""
    return signal.id == stop.signal_id or (signal.time <= stop.approved_us and signal.is_open(stop.approved_us))
