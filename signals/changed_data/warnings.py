"""Raises one warning for each change of a flag's data, and ends it. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from contracts.durations import DAY, MINUTE, Instant
from contracts.flags import Contract
from signals.changed_data.change import DataChange
from signals.changed_data.sample import EventSample
from signals.changed_data.watch import EXPOSURES, DataWatch
from signals.changed_data.wording import summarise_change
from signals.signal import UNREADABLE, Action, Evidence, Signal, SignalScope, signal_id
from unit_metrics.kernel.spans import TimeSpan

MIN_DURATION: Final = 2 * MINUTE
"""A shorter change, as during a deploy that is reverted at once, is left to the readout."""

_STOPPED_AFTER: Final = 100
"""A variation has stopped, as after a rollback, once the sample has so many later exposures."""


def find_current(changes: Iterable[DataChange], sample: EventSample, now: Instant) -> dict[str, DataChange]:
    """Return by rule the newest change of the last day. Older changes are left to the readout."""
    recent = (change for change in changes if change.span.until + DAY > now and change.span.length > MIN_DURATION)
    by_rule = {change.rule: change for change in sorted(recent, key=lambda change: change.span.until)}
    return {rule: change.ended() if _has_stopped(change, sample) else change for rule, change in by_rule.items()}


def review(
    contract: Contract, current: Mapping[str, DataChange], known: Sequence[Signal], newest_event: Instant
) -> Iterator[Signal]:
    """Yield the warnings that begin or end. `known` are those of the flag so far.

    A warning ends with its change, and then has the final times of the repair. It also ends if the change is no longer
    `current`: after a repair, an acknowledgement, or a day without such events.
    """
    watch = DataWatch.of(contract)
    for signal in known:
        change = current.get(signal.rule)
        if signal.ended is None and signal.is_about_change and (change is None or change.is_over):
            summary = summarise_change(watch, change) if change else signal.summary
            yield signal.model_copy(update={"ended": max(newest_event, signal.time), "summary": summary})

    for rule, change in current.items():
        if not any(signal.rule == rule and signal.is_open(change.noticed_at - 1) for signal in known):
            signal = warn_of(contract, change)
            yield signal.model_copy(update={"ended": max(newest_event, signal.time)}) if change.is_over else signal


def warn_of(contract: Contract, change: DataChange) -> Signal:
    summary = summarise_change(DataWatch.of(contract), change)
    span = TimeSpan(min(change.span.since, change.noticed_at), change.noticed_at + 1)
    warning = data_warning(contract, change.rule, summary, span, {"events": change.events, UNREADABLE: 0})
    advice = f"look at the deploys of that time; if the change is real, run evidence signals ack {warning.id[:8]}"
    return warning.model_copy(update={"action": Action(immediate=f"{advice} --why REASON")})


def data_warning(contract: Contract, rule: str, summary: str, span: TimeSpan, numbers: Mapping[str, float]) -> Signal:
    """Return a warning at the end of a span. It names no variation, so nothing is rolled back for it."""
    time = span.until - 1
    return Signal(
        id=signal_id(SignalScope(contract.flag_key, rule, None, None), time),
        flag_key=contract.flag_key,
        experiment_key=contract.experiment_key,
        owner=contract.owner,
        rule=rule,
        kind="telemetry_missing",
        time=time,
        severity="warning",
        summary=summary,
        evidence=Evidence(since=span.since, until=span.until, numbers=numbers),
    )


def _has_stopped(change: DataChange, sample: EventSample) -> bool:
    exposures = sample.events_of(EXPOSURES)
    if exposures is None or not change.variations:
        return False
    last = np.flatnonzero(exposures.texts("variation").where(change.variations.__contains__)).max(initial=0)
    return bool(len(exposures) - last > _STOPPED_AFTER)
