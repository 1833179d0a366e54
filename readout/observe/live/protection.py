"""Finds the rollbacks that are still in effect, and what would happen if a candidate failed now."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final, get_args

import numpy as np

from contracts.durations import DAY, MINUTE, SECOND, Instant
from contracts.flag_files.fields import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    State,
    TelemetryRule,
)
from contracts.flags import Contract
from contracts.metrics.request_fields import COST_FIELD, LATENCY_FIELD
from contracts.times import to_microseconds
from readout.live_result import ModelHealth, ProtectionStatus, RecentActivity
from readout.observed import ObservedSignal
from signals.responses import MAX_STRAY_REQUESTS, RollbackRecord
from signals.rule_fit import unnoticed_time
from signals.rules.kinds import detectors_of
from signals.unit_values.observing import RANDOMISED_STATES, as_compared
from sinks.responder_presence import ResponderMode, ResponderPresence, running_responders
from unit_metrics.experiments.traffic import TrafficCounts

_THIN_TRAFFIC_TIME: Final = 7 * DAY


def rollbacks_in_effect(
    signals: Iterable[ObservedSignal],
    read_rollback: Callable[[str], RollbackRecord | None],
    traffic: TrafficCounts,
    activity: RecentActivity,
) -> list[RollbackRecord]:
    """Return each variation's newest rollback, unless the variation was restarted. `signals` has the newest first.

    `read_rollback` takes a signal's ID, and returns its rollback as the incident's story has it. Requests that go on
    after the signal's end are a restart.
    """
    newest: dict[str, tuple[ObservedSignal, RollbackRecord]] = {}
    for signal in signals:
        if signal.variation and signal.variation not in newest and (record := read_rollback(signal.id)):
            newest[signal.variation] = signal, record

    rollbacks = []
    for signal, record in newest.values():
        if signal.ended:
            settled_at = record.status_at if record.status == "rolled_back" else max(signal.ended, record.status_at)
            if _count_requests(traffic, activity, record, to_microseconds(settled_at)) > MAX_STRAY_REQUESTS:
                continue
        rollbacks.append(record)
    return rollbacks


def _count_requests(traffic: TrafficCounts, activity: RecentActivity, record: RollbackRecord, since: Instant) -> int:
    """Count the requests of a rollback's variation after a time: by the minute in the last hour, else by the slot."""
    variation = str(record.variation)
    in_slots = int(traffic.calls[traffic.is_variation(variation) & (traffic.first > since)].sum())

    # The step in which the time falls counts too, if the variation was quiet from that step's start until then.
    quiet_since = to_microseconds(record.last_request) + 1 if record.last_request else since
    earliest_start = min(max(since - activity.step * SECOND, quiet_since), since)
    steps = [step for step in activity.steps if to_microseconds(step.at) >= earliest_start]
    return max(in_slots, sum(step.variations[variation].requests for step in steps if variation in step.variations))


def protection_of(  # noqa: PLR0913 - all that rules depend on
    contract: Contract,
    presences: Sequence[ResponderPresence],
    now: datetime,
    *,
    activity: RecentActivity | None = None,
    has_control: bool = True,
    health: ModelHealth | None = None,
    traffic: TrafficCounts | None = None,
) -> ProtectionStatus:
    """Return which rules can fire now if the flag is guarded, and what a responder would do.

    `has_control` is whether users are split with control. `health` is that of the variation with nearly all users.
    `traffic` is that of a test whose candidates are served.
    """
    state = contract.state_at(to_microseconds(now)) if as_compared(contract).states else "ab"
    active = {
        name: rule for name, rule in contract.rollback_rules.items() if _can_fire(rule, state, has_control=has_control)
    }

    # Between tests, the rule for gross harm needs a baseline instead of a control.
    learning = []
    if health and health.rule and not has_control:
        if health.usual:
            active = {health.rule: contract.rollback_rules[health.rule]} | active
        else:
            active.pop(health.rule, None)
            learning.append(health.rule)

    modes = [presence.mode_for(contract.flag_key) for presence in running_responders(presences, now)]
    if modes and contract.rollback_target in contract.candidates:  # control is retired, so a rollback has no route
        modes = ["notifies"]

    watches_failures = any(map(_watches_failures, active.values()))
    has_guard = any(isinstance(rule, GrossHarmRule) for rule in active.values())
    unnoticed = _find_thin_since_state(contract, traffic, to_microseconds(now)) if traffic else {}
    if activity:
        unnoticed = {name: wait for name, wait in unnoticed.items() if name not in activity.whole_hour}
        unnoticed |= _find_thin(contract, activity)
    waits = {rule.name: rule.longest_wait for rule in detectors_of(contract) if rule.name in active}
    return ProtectionStatus(
        responder=min(modes, key=get_args(ResponderMode).index, default=None),  # the mode that does the most
        responder_seen_at=max((presence.seen_at for presence in presences), default=None),
        rules=[*active],
        inactive_rules=[name for name in contract.rollback_rules if name not in active],
        learning_rules=learning,
        watches_failures=watches_failures,
        unmeasured=_find_unmeasured(activity) if has_guard and activity else {},
        waiting_seconds={name: wait / SECOND for name, wait in waits.items() if wait},
        unnoticed_seconds=unnoticed if watches_failures else {},
    )


def _find_thin(contract: Contract, activity: RecentActivity) -> dict[str, float]:
    """Return for how many seconds each thin candidate could fail unnoticed, at its traffic since the split changed."""
    since = activity.since if activity.change == "split" else None
    steps = [step for step in activity.steps if since is None or step.at >= since]
    minutes = [(step.at - steps[0].at) // timedelta(minutes=1) for step in steps]

    seconds = {}
    for name in contract.candidates if steps else ():
        requests = [step.variations[name].requests if name in step.variations else 0 for step in steps]
        whole_minutes = np.bincount(minutes, requests).astype(int)[:-2]  # the lake may lack the last two
        if wait := unnoticed_time(whole_minutes):
            seconds[name] = wait / SECOND
    return seconds


def _find_thin_since_state(contract: Contract, traffic: TrafficCounts, now: Instant) -> dict[str, float]:
    """Like `_find_thin`, from the traffic of the present state. The last hour may have no request of a thin canary."""
    since = max([now - _THIN_TRAFFIC_TIME, *(start for _, start in contract.states if start <= now)])
    seconds = {}
    for name in contract.candidates:
        rows = traffic.is_variation(name) & (traffic.first >= since) & ~traffic.is_evaluation
        minutes = traffic.first[rows] // MINUTE
        if len(minutes) > 1 and (wait := unnoticed_time(np.bincount(minutes - minutes.min(), traffic.calls[rows]))):
            seconds[name] = wait / SECOND
    return seconds


def _find_unmeasured(activity: RecentActivity) -> dict[str, list[str]]:
    """Return for latency and cost the variations that have answered requests, but no value."""
    unmeasured = defaultdict[str, list[str]](list)
    for variation, summary in activity.whole_hour.items():
        for field, value in ((LATENCY_FIELD, summary.latency_ms), (COST_FIELD, summary.cost)):
            if value is None and summary.requests > summary.unanswered:
                unmeasured[field].append(variation)
    return dict(unmeasured)


def _can_fire(rule: RollbackRule, state: State | None, *, has_control: bool) -> bool:
    """Return whether a rule can fire now. Rules that compare with control need it to get traffic in a fitting state."""
    match rule:
        case ComparisonRule() | SegmentRule():
            return has_control and state in RANDOMISED_STATES
        case GrossHarmRule():
            return has_control
        case FailureRule() | FallbackRule() | GuardrailRule() | MetricRule() | TelemetryRule():
            return True


def _watches_failures(rule: RollbackRule) -> bool:
    match rule:
        case FailureRule() | GrossHarmRule():
            return True
        case ComparisonRule() | FallbackRule() | GuardrailRule() | MetricRule() | SegmentRule() | TelemetryRule():
            return False
