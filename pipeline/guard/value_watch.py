"""Shows the outcomes that a worker decodes to `signals.lost_values`, and publishes its signals."""

import asyncio
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import numpy as np
import pyarrow as pa
from pydantic_core import from_json

from contracts.durations import Instant
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flags import ContractBook
from contracts.wire.forms import OddField, OddText
from contracts.wire.spellings import is_same_field
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.validate.decoder import DecodedBatch
from pipeline.validate.envelopes import EnvelopeContent, InvalidRecord, open_envelope
from signals.lost_values import (
    ABSENT,
    FieldTallies,
    FieldTally,
    Lack,
    WatchedField,
    lost_variations,
    review,
    watched_fields,
)
from signals.signal import Signal
from sinks.formats.arrays import Booleans, Integers, number_lookup, to_microseconds

_CPU_SHARE: Final = 0.0005
_BURST_S: Final = 0.1
"""The watch may use this share of a core, and save up this much. Beyond that, it sees only a sample of the batches."""

_ANSWER_FIELD: Final = "refused"
"""Only answered calls have this field. Failed calls have no cost or tokens, and rules on failures report them."""


class ValueWatch:
    """Keeps a tally of each field that a metric reads. Use it in the worker's event loop."""

    def __init__(self, signals: SignalPublisher, cpu_share: float = _CPU_SHARE) -> None:
        self._signals = signals
        self._book = ContractBook()
        self._fields: dict[tuple[str, str], list[WatchedField]] = {}
        """By flag key and event name. Events without a flag have the key ""."""
        self._tallies: FieldTallies = {}
        self._cpu_share = cpu_share
        self._budget_s = _BURST_S
        self._budget_at = time.monotonic()
        self._unseen: DecodedBatch | None = None
        """The last batch, if the budget did not cover it. `report` always includes it, as the newest state."""

    def set_contracts(self, book: ContractBook) -> None:
        self._book = book
        watched = [field for contract in book for field in watched_fields(contract)]
        self._tallies = {field: self._tallies.get(field, {}) for field in watched}
        self._fields = {}
        for field in watched:
            for flag_key in (field.flag_key, ""):
                self._fields.setdefault((flag_key, field.event), []).append(field)

    def observe(self, decoded: DecodedBatch) -> None:
        """Note which of the outcomes have their fields' values."""
        now = time.monotonic()
        self._budget_s = min(self._budget_s + self._cpu_share * (now - self._budget_at), _BURST_S)
        self._budget_at = now
        self._unseen = decoded
        if self._budget_s > 0:
            self._observe_unseen()

    def lost_fields(self, now: Instant) -> Iterator[tuple[WatchedField, str]]:
        """Yield each field that has an open signal and still lacks values here, with its new form."""
        open_scopes = {signal.scope for signal in self._signals.store.known() if signal.is_open(now)}
        for field, by_variation in self._tallies.items():
            if field.scope in open_scopes:
                yield from ((field, form) for form in sorted({*lost_variations(by_variation).values()}))

    async def report(self, now: Instant) -> None:
        """Record and publish the signals that begin or end."""
        self._observe_unseen()
        store = self._signals.store
        signals = review(self._tallies, self._book, store.known(), now)
        still_open = {signal.id for signal in store.known() if signal.ended is None}
        if changes := [signal for signal in signals if signal.id in still_open or not store.covers(signal)]:
            await asyncio.to_thread(self._record, changes)

    def _record(self, changes: Sequence[Signal]) -> None:
        self._signals.publish(filter(self._signals.store.record, changes))

    def _observe_unseen(self) -> None:
        decoded, self._unseen = self._unseen, None
        if decoded is None or not self._fields:
            return
        started = time.thread_time()
        for events in (decoded.events, decoded.unit_events):
            if events.num_rows:
                self._observe(_Outcomes(events, decoded.odd_fields))
        self._budget_s = max(self._budget_s - (time.thread_time() - started), -_BURST_S)

    def _observe(self, outcomes: _Outcomes) -> None:
        for (flag_key, event, variation), rows in outcomes.groups():
            for field in self._fields.get((flag_key, event), ()):
                tally = self._tallies[field].setdefault(variation, FieldTally())
                has_value = outcomes.have(field.name)[rows]
                valued, others = rows[has_value], rows[~has_value]
                if event == DEFAULT_CALL_EVENT:
                    others = others[outcomes.have(_ANSWER_FIELD)[others]]

                newest = int(outcomes.times[valued].max(initial=0))
                later = others[outcomes.times[others] > newest]
                tally.add_values(len(valued), len(others) - len(later), newest)
                tally.add_lacks(outcomes.lacks(field.name, later))


class _Outcomes:
    """A batch of outcomes, with the arrays that several fields need."""

    def __init__(self, events: pa.RecordBatch, odd_fields: Mapping[int, tuple[OddField, ...]]) -> None:
        self.times = to_microseconds(events["event_time"])
        self._events = events
        self._odd_fields = odd_fields
        self._have: dict[str, Booleans] = {}

    def groups(self) -> Iterator[tuple[tuple[str, ...], Integers]]:
        """Yield the rows of each combination of flag key, event name and variation."""
        columns = [self._events[name] for name in ("flag_key", "event", "variation")]
        codes = np.ravel_multi_index(
            [column.indices.to_numpy() for column in columns], [len(column.dictionary) for column in columns]
        )
        order = np.argsort(codes, kind="stable")
        for rows in np.split(order, np.flatnonzero(np.diff(codes[order])) + 1):
            yield tuple(column[int(rows[0])].as_py() for column in columns), rows

    def have(self, name: str) -> Booleans:
        """Return which rows have a value in a field."""
        if name not in self._have:
            self._have[name] = np.asarray(number_lookup(self._events["values"], name).is_valid())
        return self._have[name]

    def lacks(self, name: str, rows: Integers) -> list[Lack]:
        """Describe rows without a value in a field."""
        if not len(rows):
            return []
        lacks = []
        other_form = None
        for row, offset in zip(rows.tolist(), self._events["offset"].to_numpy()[rows].tolist(), strict=True):
            odd = next((field for field in self._odd_fields.get(offset, ()) if is_same_field(field.name, name)), None)
            if odd is None:
                form = ABSENT
            elif isinstance(odd, OddText):
                form = "text"
            else:
                form = other_form = other_form or self._read_form(name, row)  # parses a record, so once per batch
            lacks.append(Lack(int(self.times[row]), form))
        return lacks

    def _read_form(self, name: str, row: int) -> str:
        value = self._events["value"][row].as_py()
        sent = None
        with suppress(InvalidRecord, ValueError, AttributeError):  # some envelopes need more than the value to open
            envelope = open_envelope("outcome", value, ()) or EnvelopeContent(value)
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
