"""Notices that a metric's field has lost its values while its events still arrive, and raises a warning. Pure.

Workers accept such events, because the other fields still count. So there is no dead letter, and no rule sees silence.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from contracts.durations import DAY, HOUR, MINUTE, Instant
from contracts.flags import Contract, ContractBook, Metric
from contracts.times import format_time
from signals.signal import Evidence, Signal, SignalScope, signal_id

RULE_PREFIX: Final = "field:"
"""How the `rule` of these signals begins, as in `field:task_done.solved`. No flag file has to declare them."""

ABSENT: Final = "absent"

MIN_DURATION: Final = 2 * MINUTE
MIN_UNREADABLE: Final = 5
"""A field that has no value in this many events, because it has another type, has lost its values."""
MIN_USUAL_SHARE: Final = 0.75
MIN_LOG_ODDS: Final = 20.0
"""An absent field has lost its values if most events had it, and the chance of so long an absence is below e^-20.

For example, if 90% of the events had the field, that takes 9 events in a row.
"""
_KEPT_EVENTS: Final = 100


class WatchedField(NamedTuple):
    """A field of an outcome that a metric of the flag reads."""

    flag_key: str
    event: str
    name: str

    @property
    def scope(self) -> SignalScope:
        return SignalScope(self.flag_key, f"{RULE_PREFIX}{self.event}.{self.name}", None, None)


class Lack(NamedTuple):
    """An event without a value in the field."""

    time: Instant
    form: str
    """What the field is instead, such as `text`, `NaN` or `absent`."""


@dataclass(slots=True)
class FieldTally:
    """The events of one field and variation, as far as this worker has seen them."""

    values: int = 0
    events: int = 0
    """The events up to the newest value."""
    value_at: Instant = 0
    lacking_since: Instant = 0
    lacks: deque[Lack] = field(default_factory=lambda: deque(maxlen=_KEPT_EVENTS))
    """The last events that are newer than the newest value."""
    lacking: int = 0

    def add_values(self, values: int, other_events: int, newest: Instant) -> None:
        """Count events with a value, and the events without one that came before the `newest` of them."""
        self.values += values
        self.events += values + other_events
        self.value_at = max(self.value_at, newest)
        if self.lacks and newest >= self.lacking_since:
            later = [lack for lack in self.lacks if lack.time > newest]
            self.events += self.lacking - len(later)
            self.lacks.clear()
            self.lacking = 0
            self.add_lacks(later)

    def add_lacks(self, lacks: Sequence[Lack]) -> None:
        """Add events without a value. Partitions are read in turns, so they may be older than the newest value."""
        later = sorted(lack for lack in lacks if lack.time > self.value_at)
        self.events += len(lacks) - len(later)
        if later:
            self.lacking_since = min(self.lacking_since, later[0].time) if self.lacks else later[0].time
            self.lacks.extend(later)
            self.lacking += len(later)

    @property
    def lacking_at(self) -> Instant:
        return max((lack.time for lack in self.lacks), default=0)

    def lost_to(self) -> str | None:
        """Return the field's new form if it has lost its values; otherwise None."""
        if not self.lacks or self.lacking_at - self.lacking_since < MIN_DURATION:
            return None
        unreadable = [lack.form for lack in self.lacks if lack.form != ABSENT]
        if len(unreadable) >= MIN_UNREADABLE:
            return unreadable[-1]
        usual_share = self.values / (self.events + 1)
        is_unlikely = -self.lacking * math.log1p(-usual_share) >= MIN_LOG_ODDS
        return ABSENT if usual_share >= MIN_USUAL_SHARE and is_unlikely else None


FieldTallies = dict[WatchedField, dict[str, FieldTally]]
"""By field and variation. Events without a flag have the variation ""."""


def watched_fields(contract: Contract) -> dict[WatchedField, list[str]]:
    """Return the fields of outcomes that a flag's metrics read, each with the names of those metrics."""
    fields: dict[WatchedField, list[str]] = {}
    for metric in contract.all_metrics:
        if isinstance(metric, Metric) and metric.reads == "outcome" and metric.field and not metric.table:
            fields.setdefault(WatchedField(contract.flag_key, metric.event, metric.field), []).append(metric.name)
    return fields


def review(tallies: FieldTallies, book: ContractBook, known: Iterable[Signal], now: Instant) -> Iterator[Signal]:
    """Yield the signals that begin or end. `known` are the lake's signals, of all workers."""
    still_open = {signal.scope: signal for signal in known if signal.ended is None and is_about_values(signal)}
    for contract in book:
        for watched, metrics in watched_fields(contract).items():
            by_variation = tallies.get(watched, {})
            if signal := still_open.pop(watched.scope, None):
                if end := _end_of(signal, by_variation.values(), now):
                    yield signal.model_copy(update={"ended": end})
            elif lost := lost_variations(by_variation):
                yield from _begin(contract, watched, metrics, lost, by_variation, now)

    for signal in still_open.values():  # no metric reads the field any more
        yield signal.model_copy(update={"ended": max(now, signal.time)})


def is_about_values(signal: Signal) -> bool:
    return signal.rule.startswith(RULE_PREFIX)


def lost_variations(by_variation: dict[str, FieldTally]) -> dict[str, str]:
    """Return the field's new form in each variation that has lost its values and still has events."""
    active = _active(by_variation.values())
    forms = {name: tally.lost_to() for name, tally in sorted(by_variation.items()) if tally in active}
    return {name: form for name, form in forms.items() if form}


def _active(tallies: Iterable[FieldTally]) -> list[FieldTally]:
    """Leave out variations that have had no event for an hour while others had, as after a rollback."""
    newest = [(max(tally.value_at, tally.lacking_at), tally) for tally in tallies]
    latest = max((time for time, _ in newest), default=0)
    return [tally for time, tally in newest if time >= latest - HOUR]


def _end_of(signal: Signal, tallies: Iterable[FieldTally], now: Instant) -> Instant | None:
    """Return when the values were back, or a day after the last event; None if the signal continues."""
    active = _active(tallies)
    value_at = max((tally.value_at for tally in active), default=0)
    if value_at > signal.time and not any(tally.lost_to() or _looks_lost(tally) for tally in active):
        return value_at
    expires_at = max([signal.time, *(tally.lacking_at for tally in active)]) + DAY
    return expires_at if expires_at <= now else None


def _looks_lost(tally: FieldTally) -> bool:
    """Return whether a variation has had no value since this worker started, or has had an unreadable one since."""
    if not tally.values:
        return bool(tally.lacks)
    return any(lack.form != ABSENT for lack in tally.lacks)


def _begin(  # noqa: PLR0913, PLR0917
    contract: Contract,
    watched: WatchedField,
    metrics: Sequence[str],
    lost: dict[str, str],
    by_variation: dict[str, FieldTally],
    now: Instant,
) -> Iterator[Signal]:
    tallies = [by_variation[name] for name in lost]
    since = min(tally.lacking_since for tally in tallies)
    time = min(max(tally.lacking_at for tally in tallies), now)
    form = next((form for form in lost.values() if form != ABSENT), ABSENT)
    is_past = time + DAY <= now
    if is_past and form == ABSENT:  # in old data, fields come and go with the versions of a service
        return

    has_values_elsewhere = any(other.value_at > since + MIN_DURATION for other in by_variation.values())
    where = f" of {' and '.join(lost)}" if has_values_elsewhere and "" not in lost else ""
    expected = "" if form == ABSENT else ", not a number or boolean"
    summary = (
        f"since {format_time(since)[:16].replace('T', ' ')} UTC, the field {watched.name} in {watched.event}{where} "
        f"is {form}{expected}, so there are no values for {' and '.join(metrics)}"
    )
    numbers = {"events": sum(tally.lacking for tally in tallies), "unreadable": int(form != ABSENT)}
    yield Signal(
        id=signal_id(watched.scope, time),
        flag_key=contract.flag_key,
        experiment_key=contract.experiment_key,
        owner=contract.owner,
        rule=watched.scope.rule,
        kind="telemetry_missing",
        time=time,
        ended=time + DAY if is_past else None,
        severity="warning",
        summary=summary,
        evidence=Evidence(since=min(since, time), until=time + 1, numbers=numbers),
    )
