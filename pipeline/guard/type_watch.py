"""Warns if a metric's number or boolean has become something else, such as text.

The lake keeps no such value, so only the worker that decodes the event can name its type. A worker looks at a field's
values only after it has seen an unreadable one.
"""

import asyncio
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from pydantic_core import from_json

from contracts.durations import DAY, HOUR, Instant
from contracts.flags import Contract, ContractBook
from contracts.times import format_minute
from contracts.wire.forms import OddField, OddText
from contracts.wire.spellings import is_same_field
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.validate.decoder import DecodedBatch
from pipeline.validate.envelopes import EnvelopeContent, InvalidRecord, open_envelope
from signals.changed_data.warnings import MIN_DURATION, data_warning
from signals.signal import LOST_NAME_PREFIX, UNREADABLE, Signal, SignalScope
from sinks.formats.arrays import DictionaryColumn, Integers, number_lookup, to_microseconds
from unit_metrics.kernel.spans import TimeSpan

_MIN_EVENTS: Final = 5
_KEPT_EVENTS: Final = 100


class _Field(NamedTuple):
    flag_key: str
    event: str
    name: str

    @property
    def scope(self) -> SignalScope:
        return SignalScope(self.flag_key, f"{LOST_NAME_PREFIX}{self.event}.{self.name}", None, None)


@dataclass(slots=True)
class _Streak:
    """The unreadable values of a field in one variation, since its newest readable value."""

    value_at: Instant = 0
    times: Sequence[Instant] = ()
    """The first and the last times."""
    form: str = ""

    def add(self, readable: Integers, unreadable: Sequence[Instant]) -> None:
        """Add the times of some events. Partitions are read in turns, so they may be older than the last."""
        self.value_at = max(self.value_at, int(readable.max(initial=0)))
        later = sorted(time for time in (*self.times, *unreadable) if time > self.value_at)
        self.times = later[:1] + later[1:][-_KEPT_EVENTS:]

    @property
    def is_lasting(self) -> bool:
        return len(self.times) >= _MIN_EVENTS and self.times[-1] - self.times[0] >= MIN_DURATION

    @property
    def newest(self) -> Instant:
        return max([self.value_at, *self.times[-1:]])


class TypeWatch:
    """Use it in the worker's event loop."""

    def __init__(self, signals: SignalPublisher) -> None:
        self._signals = signals
        self._book = ContractBook()
        self._readers: dict[_Field, list[str]] = {}
        """The names of the metrics that read each field."""
        self._streaks: dict[_Field, dict[str, _Streak]] = {}
        """By variation, for the fields that have had an unreadable value or have an open signal."""

    def set_contracts(self, book: ContractBook) -> None:
        self._book = book
        self._readers = {}
        for contract in book:
            for metric in contract.outcome_metrics:
                for event in metric.events if metric.field else ():
                    self._readers.setdefault(_Field(contract.flag_key, event, str(metric.field)), []).append(
                        metric.name
                    )
        self._streaks = {field: own for field, own in self._streaks.items() if field in self._readers}
        self._follow_open_signals()

    def observe(self, decoded: DecodedBatch, odd_fields: Collection[tuple[str, str, str]]) -> None:
        """Note the unreadable values among outcomes, given the flag key, event and name of their ignored fields."""
        for flag_key, event, name in odd_fields:
            for field in self._readers:
                if field.event == event and flag_key in {field.flag_key, ""} and is_same_field(name, field.name):
                    self._streaks.setdefault(field, {})

        for field, streaks in self._streaks.items():
            for events in filter(len, (decoded.events, decoded.unit_events)):
                _add_events(field, streaks, events, decoded.odd_fields)

    def suspects(self, now: Instant) -> set[SignalScope]:
        """Return the scopes with unreadable values, for which this watch warns or soon may. Any thread may call it."""
        return {
            field.scope
            for field, streaks in self._streaks.copy().items()
            for streak in _active(streaks).values()
            if streak.is_lasting or (streak.times and streak.times[-1] + HOUR > now)
        }

    def unreadable_fields(self) -> Iterator[tuple[_Field, str]]:
        """Yield each field that is unreadable now, with its new form."""
        for field in self._follow_open_signals():
            forms = {streak.form for streak in _active(self._streaks[field]).values() if streak.is_lasting}
            yield from ((field, form) for form in sorted(forms))

    async def report(self, now: Instant) -> None:
        """Record and publish the signals that begin or end."""
        store = self._signals.store
        if changes := [signal for signal in self._review(now) if store.has(signal) or not store.covers(signal)]:
            await asyncio.to_thread(lambda: self._signals.publish(filter(store.record, changes)))

    def _open_signals(self) -> dict[SignalScope, Signal]:
        known = self._signals.store.known()
        return {signal.scope: signal for signal in known if signal.ended is None and signal.is_about_unreadable_values}

    def _follow_open_signals(self) -> list[_Field]:
        """Begin to look at the fields that have an open signal, as after a restart, and return them."""
        scopes = self._open_signals()
        fields = [field for field in self._readers if scopes and field.scope in scopes]
        self._streaks |= {field: {} for field in fields if field not in self._streaks}
        return fields

    def _review(self, now: Instant) -> Iterator[Signal]:
        self._follow_open_signals()
        still_open = self._open_signals()
        for field, all_streaks in [*self._streaks.items()]:
            streaks = _active(all_streaks)
            if signal := still_open.pop(field.scope, None):
                if end := _find_end(signal, streaks.values(), now):
                    yield signal.model_copy(update={"ended": end})
            elif any(streak.is_lasting for streak in streaks.values()):
                warning = _warn(self._book.flags[field.flag_key], field, self._readers[field], streaks, now)
                if not self._signals.store.has(warning):
                    yield warning
            elif not any(streak.times for streak in streaks.values()):
                del self._streaks[field]

        for signal in still_open.values():  # no metric reads the field any more
            yield signal.model_copy(update={"ended": max(now, signal.time)})


def _add_events(
    field: _Field, streaks: dict[str, _Streak], events: pa.RecordBatch, odd_fields: Mapping[int, Sequence[OddField]]
) -> None:
    flags, names, variations = (DictionaryColumn.encode(events[name]) for name in ("flag_key", "event", "variation"))
    is_read = flags.where({field.flag_key, ""}.__contains__) & names.where(field.event.__eq__)
    if not is_read.any():
        return
    has_value = np.asarray(number_lookup(events["values"], field.name).is_valid())
    time, offsets = to_microseconds(events["event_time"]), events["offset"].to_numpy()

    for code in np.unique(variations.codes[is_read]).tolist():
        is_own = is_read & (variations.codes == code)
        streak = streaks.setdefault(variations.values[code], _Streak())
        lacking = np.flatnonzero(is_own & ~has_value).tolist()
        odd_by_row = {
            row: odd
            for row in (*lacking[:1], *lacking[1:][-_KEPT_EVENTS:])
            for odd in odd_fields.get(int(offsets[row]), ())
            if is_same_field(odd.name, field.name)
        }
        streak.add(time[is_own & has_value], time[[*odd_by_row]].tolist())
        if odd_by_row:
            row, odd = odd_by_row.popitem()
            streak.form = "text" if isinstance(odd, OddText) else _read_form(events["value"][row].as_py(), field.name)


def _read_form(record: bytes, name: str) -> str:
    sent = None
    with suppress(InvalidRecord, ValueError, AttributeError):  # some envelopes need more than the value to open
        envelope = open_envelope("outcome", record, ()) or EnvelopeContent(record)
        sent = next((sent for key, sent in from_json(envelope.text).items() if is_same_field(key, name)), None)
    match sent:
        case float(number):
            return "NaN" if math.isnan(number) else "infinite"
        case list():
            return "a list"
        case dict():
            return "an object"
        case _:
            return "unreadable"


def _active(streaks: Mapping[str, _Streak]) -> dict[str, _Streak]:
    """Leave out variations that have had no event for an hour while others had, as after a rollback."""
    by_variation = sorted(streaks.items())
    newest = max((streak.newest for _, streak in by_variation), default=0)
    return {variation: streak for variation, streak in by_variation if streak.newest >= newest - HOUR}


def _find_end(signal: Signal, streaks: Collection[_Streak], now: Instant) -> Instant | None:
    """Return when the values were back, or a day after the last unreadable one; None if the signal continues."""
    value_at = max((streak.value_at for streak in streaks), default=0)
    if value_at > signal.time and not any(streak.times for streak in streaks):
        return value_at
    expires_at = max([signal.time, *(time for streak in streaks for time in streak.times[-1:])]) + DAY
    return expires_at if expires_at <= now else None


def _warn(
    contract: Contract, field: _Field, metrics: Sequence[str], streaks: Mapping[str, _Streak], now: Instant
) -> Signal:
    lost = {variation: streak for variation, streak in streaks.items() if streak.is_lasting}
    since = min(streak.times[0] for streak in lost.values())
    time = min(max(streak.newest for streak in lost.values()), now)

    has_values_elsewhere = any(streak.value_at > since + MIN_DURATION for streak in streaks.values())
    where = f" of {' and '.join(lost)}" if has_values_elsewhere and "" not in lost else ""
    form = next(iter(lost.values())).form
    summary = (
        f"since {format_minute(since)} UTC, the field {field.name} in {field.event}{where} "
        f"is {form}, not a number or boolean, so there are no values for {' and '.join(metrics)}"
    )
    numbers = {"events": sum(len(streak.times) for streak in lost.values()), UNREADABLE: 1}
    warning = data_warning(contract, field.scope.rule, summary, TimeSpan(min(since, time), time + 1), numbers)
    return warning.model_copy(update={"ended": time + DAY}) if time + DAY <= now else warning
