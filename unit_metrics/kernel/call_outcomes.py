"""Reads the outcomes that have a call's latency, cost and faults, and pairs each outcome with its attempt.

The flag file names the call outcome, but some services report latency or cost on another outcome. So each field is read
from the outcomes with the highest `OutcomePreference` that have the field. For example, `latencyMs` of `task_done`
counts only if no `ai_model_call` has that field; in entries, no `ai_model_call` of the same unit.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, ClassVar, Final, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.metrics.request_fields import COST_FIELD, FAULT_FIELDS, LATENCY_FIELD, TOKEN_FIELDS
from contracts.wire.spellings import call_field
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, as_array, is_run_start, number_lookup
from unit_metrics.kernel.arrays import (
    NEVER,
    Floats,
    find_hashes,
    hash_rows,
    hash_texts,
    is_set,
    latest_marked_row,
    sum_by_group,
    unit_time_keys,
)
from unit_metrics.kernel.bills import (
    NO_CALL,
    BillMatcher,
    BillMatches,
    BillRule,
    bill_names,
    pack_tokens,
    without_repeats,
)
from unit_metrics.kernel.calls import NO_KEY, PART_BITS, Attempts, Codes, named_requests
from unit_metrics.kernel.duplicates import HashTexts, find_repeated
from unit_metrics.kernel.event_readings import NamedEvents, known_costs
from unit_metrics.kernel.event_rows import ANY_VARIATION, UNIT_HASH_COUNT, EventRows

OUTCOME_COLUMNS: Final = {
    **dict.fromkeys(["call_id", "request_key"], pa.int64()),
    **dict.fromkeys(["is_from_client", "is_cached", "is_hedged"], pa.bool_()),
    **dict.fromkeys(["preference", "faults", "bill_rule"], pa.int8()),
    **dict.fromkeys(["latency", "cost", "tokens"], pa.float64()),
}
"""The columns that readings have for `CallOutcomes`."""

ANSWER_FAULTS: Final = {fault: 1 << position for position, fault in enumerate(FAULT_FIELDS)}
"""The boolean fields that make an answer unusable, each with its bit in a column `faults`."""
REPORTS_FAULTS: Final = 1 << len(FAULT_FIELDS)
"""The bit in `faults` of an outcome that has any of these fields, even if it is false."""

MAX_DURATION: Final = HOUR
"""The longest duration that an attempt is assumed to have."""

TIMED_COLUMNS: Final = frozenset({"event", "event_id", "user_request_id", "values"})
"""The columns of outcomes that `TimedOutcomes` are made from, besides their time, unit and variation."""

_CLIENT_SUFFIX: Final = ".call"


class OutcomePreference(IntEnum):
    """Ranks outcomes as the source of a call's fields. The highest rank wins."""

    NONE = 0
    OTHER_NAME = 1
    """Any other outcome with a latency or cost. Its faults are ignored: `empty` may describe a search."""
    DEFAULT_NAME = 2
    """`ai_model_call`, if the flag file names another call outcome. That other outcome may lack the faults."""
    READ_BY_METRIC = 3
    CALL_EVENT = 4


@dataclass
class TimedOutcomes(EventRows):
    """Outcomes, with the columns that pair them with attempts."""

    call_id: Integers
    is_from_client: Booleans
    """Whether the ID ends in `.call`. Such an outcome is paired only by its ID, unless it is a bill."""
    request_key: Integers
    """The request that the outcome names, or `NO_KEY`."""
    latency: Floats
    """In milliseconds; NaN if unknown, as for the next two columns."""
    cost: Floats
    tokens: Floats
    """From `pack_tokens`."""
    bill_rule: Codes
    """The `BillRule` of the outcome's flag."""

    @staticmethod
    def of_outcomes(rows: EventRows, outcomes: pa.Table, bill_rule: BillRule) -> TimedOutcomes:
        """Return a row for each outcome with the `TIMED_COLUMNS`, given its time, unit and variation."""
        names = DictionaryColumn.encode(outcomes["event"])
        call_id, is_from_client = hash_call_ids(outcomes["event_id"], names, np.ones(len(rows), bool))
        request_key = named_requests(hash_texts(outcomes["user_request_id"]))
        latency, cost, *tokens = (
            number_lookup(outcomes["values"], field).fill_null(np.nan).to_numpy()
            for field in (LATENCY_FIELD, COST_FIELD, *TOKEN_FIELDS)
        )
        columns = call_id, is_from_client, request_key, latency, known_costs(cost), pack_tokens(*tokens)
        return TimedOutcomes(rows.time, rows.unit, rows.variation, *columns, np.full(len(rows), bill_rule, np.int8))

    @property
    def is_bill(self) -> Booleans:
        """Which outcomes name no flag. `match_bills` also finds bills among the others."""
        return np.equal(self.variation, ANY_VARIATION)

    @property
    def source(self) -> Codes:
        """A number that is equal for outcomes whose values add up."""
        return np.zeros(len(self), np.int8)

    @property
    def may_be_bill(self) -> Booleans:
        """Which outcomes name no flag, or may share their request with another outcome. Most services have none."""
        has_usage: Booleans = (self.tokens > 0) | (self.cost > 0)
        rows = np.flatnonzero(has_usage & (self.request_key != NO_KEY))
        may_be_bill = self.is_bill
        may_be_bill[rows[find_repeated(hash_rows(self.unit[rows], self.request_key[rows]))]] = True
        return may_be_bill

    def match_bills(self, attempts: Attempts, attempt: Integers) -> BillMatches:
        """Find the bills and the outcomes that they repeat, given each outcome's attempt row.

        A gateway may know the flag from the request's metadata. So an attempt's second outcome may be a bill too. If it
        repeats nothing, it stays an ordinary outcome.
        """
        request = hash_rows(attempts.unit[attempt], attempts.request_key[attempt])
        is_second = self._find_second_outcomes(attempt)
        matcher = BillMatcher(request, self.time, self.is_bill | is_second)
        is_bill, call, is_doubted = matcher.match(self.tokens, self.cost, self.bill_rule)
        is_ordinary = is_second & (call == NO_CALL)
        is_doubted |= is_second & ~is_ordinary & (self.bill_rule == BillRule.UNDECLARED)  # it may be an equal call
        return BillMatches(is_bill & ~is_ordinary, np.where(is_ordinary, np.arange(len(self)), call), is_doubted)

    def _find_second_outcomes(self, attempt: Integers) -> Booleans:
        """Return the outcomes with a flag whose attempt has a client's outcome, or an earlier one with equal tokens."""
        rows = np.flatnonzero(self.may_be_bill & ~self.is_bill)
        owner = hash_rows(attempt, self.source.astype(np.int64))
        is_second = np.zeros(len(self), bool)
        for group, is_original in ((owner, self.is_from_client), (hash_rows(owner, self.tokens), self.tokens > 0)):
            precedence: list[Any] = [self.cost, self.time, ~self.is_from_client, group]
            order = rows[np.lexsort([key[rows] for key in precedence])]
            is_first = is_run_start(group[order])
            is_second[order] |= ~is_first & is_original[order][latest_marked_row(is_first)]
        return is_second

    def find_attempts(self, attempts: Attempts) -> Integers:
        """Return the row of each outcome's attempt among those of one flag; -1 if it has none.

        The first of these that applies decides:

        1. The attempt that the outcome's ID names.
        2. The nearest attempt of the request that it names, however old. Only this rule needs no variation.
        3. The nearest attempt of the preceding hour, unless the two name different requests.
        """
        if not len(self) or not len(attempts):
            return np.full(len(self), -1)

        own_keys, attempt_keys = (hash_rows(_owners(events), events.call_id) for events in (self, attempts))
        rows = np.where(self.call_id != 0, find_hashes(own_keys, attempt_keys), -1)
        is_left = (rows < 0) & (~self.is_from_client | self.is_bill)
        if not is_left.any():
            return rows

        names_request = self.request_key != NO_KEY
        if (is_sought := is_left & names_request).any():
            rows[is_sought] = self.at(is_sought).find_in_requests(attempts)

        is_left &= (rows < 0) & ~self.is_bill
        for is_sought, is_eligible in (
            (is_left & ~names_request, np.ones(len(attempts), bool)),
            (is_left & names_request, ~attempts.has_request_id),
        ):
            if is_sought.any() and is_eligible.any():
                outcomes, eligible = self.at(is_sought), attempts.at(is_eligible)
                nearest = _find_nearest(outcomes, _owners(outcomes), eligible, _owners(eligible), is_timely=True)
                rows[is_sought] = np.where(nearest >= 0, np.flatnonzero(is_eligible)[nearest], -1)
        return rows

    def find_in_requests(self, attempts: Attempts) -> Integers:
        """Return for each outcome the nearest attempt of the request that it names, or -1. Units may be hashes."""
        rows = np.full(len(self), -1)
        for needs_variation in (True, False):
            if (is_sought := self.is_bill != needs_variation).any():
                outcomes = self.at(is_sought)
                named, own = (_hash_requests(each, with_variation=needs_variation) for each in (outcomes, attempts))
                # A request's first row stands for it. No outcome finds the number after the last row.
                request = np.where(attempts.has_request_id, find_hashes(own, own), len(attempts))
                rows[is_sought] = _find_nearest(outcomes, find_hashes(named, own), attempts, request, is_timely=False)
        return rows


@dataclass
class CallOutcomes(TimedOutcomes):
    """Outcomes that may describe calls."""

    preference: Codes
    faults: Codes
    is_cached: Booleans
    """Whether the outcome says that no model was called."""
    is_hedged: Booleans
    """Whether the outcome says that its attempt raced against others for the same answer."""

    USAGE_COLUMNS: ClassVar[tuple[str, ...]] = ("cost", "tokens")
    """The columns that add up."""

    @property
    def source(self) -> Codes:
        return self.preference

    @property
    def has_usage(self) -> Booleans:
        return np.asarray(np.logical_or.reduce([~np.isnan(getattr(self, name)) for name in self.USAGE_COLUMNS]))

    @property
    def shows_call(self) -> Booleans:
        """Which outcomes show that a model was called, and so must have a price."""
        return ~np.isnan(self.tokens)

    def settle_bills(self, attempts: Attempts, attempt: Integers) -> Self:
        """Return these outcomes with each call's usage only once, given the row of each outcome's attempt.

        If a bill repeats a call, it only fills in usage that the call's outcome lacks or reports as 0. A bill never
        replaces an attempt's latency or faults. The faults in the bill of a side call are ignored.
        """
        if not self.may_be_bill.any():
            return self

        is_bill, call, _ = self.match_bills(attempts, attempt)
        repeats = np.flatnonzero(is_bill & (call != NO_CALL))
        settled = {}
        for name in self.USAGE_COLUMNS:
            values = getattr(self, name)
            billed = sum_by_group(values[repeats], call[repeats], len(self))
            settled[name] = np.where(np.isnan(values) | ((values == 0) & (billed > 0)), billed, values)
            settled[name][repeats] = np.nan

        is_side_call = (call == NO_CALL) & np.isin(attempt, attempt[self.has_usage & ~is_bill])
        faults = np.where((self.faults > 0) & ~is_side_call, self.faults, np.nan)
        faults = np.nan_to_num(without_repeats(faults, is_bill, attempt)).astype(np.int8)
        latency = without_repeats(self.latency, is_bill, attempt)
        variation = np.where(is_bill, ANY_VARIATION, self.variation)
        return replace(self, **settled, variation=variation, latency=latency, faults=faults)

    def is_preferred(self, has_field: Booleans) -> Booleans:
        """Return the outcomes to read a field from: all bills, and the best rank among the outcomes with the field."""
        highest = self._find_highest(self.preference * (has_field & ~self.is_bill))
        return np.asarray((self.preference == highest) | self.is_bill)

    def preferred_values(self, values: Floats) -> Floats:
        """Return a field's values, with NaN in the outcomes that are not preferred for that field."""
        return np.where(self.is_preferred(~np.isnan(values)), values, np.nan)

    def _find_highest(self, ranks: Codes) -> Codes:
        """Return the rank that an outcome must have to be preferred."""
        return np.asarray(ranks.max(initial=0))


class UnitOutcomes(CallOutcomes):
    """Call outcomes that are ranked within each unit, so that no entry depends on the other units of its chunk."""

    def _find_highest(self, ranks: Codes) -> Codes:
        highest = np.zeros(self.unit.max(initial=0) + 1, ranks.dtype)
        np.maximum.at(highest, self.unit, ranks)
        return highest[self.unit]


def has_any_fault(faults: Codes) -> Booleans:
    """Return where any bit of `ANSWER_FAULTS` is set."""
    return faults & ~REPORTS_FAULTS > 0


def outcome_preferences(contract: Contract, call_event: str) -> dict[str, OutcomePreference]:
    """Return the preference of the clients' outcome, and of the flag file's sources of latency or cost."""
    parts = (part for metric in contract.all_metrics for part in metric.parts if part.reads == "outcome")
    read_by_metrics = {
        name for part in parts for name in part.events if call_field(part.field) in {LATENCY_FIELD, COST_FIELD}
    }
    return {
        DEFAULT_CALL_EVENT: OutcomePreference.DEFAULT_NAME,
        **dict.fromkeys(sorted(read_by_metrics), OutcomePreference.READ_BY_METRIC),
        call_event: OutcomePreference.CALL_EVENT,
    }


def read_outcome_columns(
    events: NamedEvents,
    preferences: Mapping[str, OutcomePreference],
    bill_rule: BillRule | Codes,
    hash_ids: HashTexts = hash_texts,
) -> dict[str, Any]:
    """Return the columns that `CallOutcomes` adds to `EventRows`, for events of any kind."""
    preference = events.names.map_to_integers(lambda name: preferences.get(name, OutcomePreference.OTHER_NAME), np.int8)
    faults = np.zeros(len(preference), np.int8)
    for fault, bit in ANSWER_FAULTS.items():
        values = events.numbers(fault)
        faults |= ~np.isnan(values) * np.int8(REPORTS_FAULTS) | (np.abs(values) > 0) * np.int8(bit)
    faults *= preference > OutcomePreference.OTHER_NAME

    latency = events.numbers(LATENCY_FIELD)
    cost = events.numbers(COST_FIELD)
    calls = events.numbers("modelCalls")
    describes_call = (preference == OutcomePreference.CALL_EVENT) | (faults > 0) | ~np.isnan(latency) | ~np.isnan(cost)
    call_id, is_from_client = hash_call_ids(events.rows["event_id"], events.names, events.is_outcome, hash_ids)
    is_call_outcome = events.is_outcome & describes_call
    if events.rows["variation"].null_count:
        billed = bill_names(*(name for name, rank in preferences.items() if rank == OutcomePreference.CALL_EVENT))
        is_call_outcome &= is_set(events.rows["variation"].is_valid()) | events.names.where(billed.__contains__)
    request_ids = hash_ids(events.rows["user_request_id"]).astype(np.int64)
    return {
        "call_id": call_id,
        "is_from_client": is_from_client,
        "request_key": named_requests(request_ids * is_call_outcome),
        "preference": preference * is_call_outcome,
        "faults": faults,
        "latency": latency.copy(),  # a view would keep all fields in memory
        "cost": known_costs(cost),
        "tokens": pack_tokens(*map(events.numbers, TOKEN_FIELDS)),
        "bill_rule": np.full(len(preference), bill_rule, np.int8),
        "is_cached": calls == 0,
        "is_hedged": events.numbers("hedged") > 0,
    }


def hash_call_ids(
    event_ids: pa.Array, names: DictionaryColumn, is_outcome: Booleans, hash_ids: HashTexts = hash_texts
) -> tuple[Integers, Booleans]:
    """Return a hash of the call ID in each event's ID, and which outcomes have the clients' suffix.

    The call `7` has the outcome `7.call` from a client, and the outcome `7#llm_call` from the relay.
    """
    ids = as_array(event_ids).cast(pa.string())
    is_from_client = is_outcome & is_set(pc.ends_with(ids, _CLIENT_SUFFIX))
    if is_from_client.any():
        ids = _drop_last_bytes(ids, is_from_client * len(_CLIENT_SUFFIX))
    hashes = hash_ids(ids).astype(np.int64)

    others = np.flatnonzero(is_outcome & ~is_from_client)
    relayed = others[is_set(pc.match_substring(ids.take(others), "#"))]
    for code in np.unique(names.codes[relayed]).tolist():
        rows = relayed[names.codes[relayed] == code]
        hashes[rows] = hash_ids(pc.replace_substring(ids.take(rows), f"#{names.values[code]}", ""))
    return hashes, is_from_client


def durations(latency: Floats) -> Integers:
    """Convert latencies to µs; 0 if unknown."""
    return (np.fmin(np.fmax(latency, 0), MAX_DURATION / 1_000) * 1_000).astype(np.int64)


def _drop_last_bytes(texts: pa.StringArray, counts: Integers) -> pa.StringArray:
    """Drop `counts` bytes from the end of each text, by splitting the text in two and keeping the first piece."""
    _, offset_buffer, data = texts.buffers()
    offsets = np.frombuffer(offset_buffer, np.int32, len(texts) + 1, 4 * texts.offset).repeat(2)[1:]
    offsets[1::2] -= counts
    pieces = pa.StringArray.from_buffers(2 * len(texts), pa.py_buffer(offsets), data)
    is_null = is_set(texts.is_null()) if texts.null_count else None
    return pieces.take(pa.array(np.arange(0, len(pieces), 2), mask=is_null))


def _hash_requests(events: TimedOutcomes | Attempts, *, with_variation: bool) -> Integers:
    variation = events.variation.astype(np.int64) * with_variation
    return hash_rows(events.unit.astype(np.int64), variation, events.request_key >> PART_BITS)


def _find_nearest(
    outcomes: TimedOutcomes, owner: Integers, attempts: Attempts, attempt_owner: Integers, *, is_timely: bool
) -> Integers:
    """Return for each outcome the attempt with the same owner that began closest to the call's start, or -1.

    The start is the outcome's time minus its latency. With `is_timely`, only attempts of the preceding hour qualify.
    """
    start = outcomes.time - durations(outcomes.latency)
    order = attempts.order_by(attempt_owner)

    sought = np.argsort(owner)  # lookups in order are three times as fast
    later = np.empty(len(outcomes), np.int64)
    places = unit_time_keys(attempt_owner[order], attempts.time[order])
    later[sought] = places.searchsorted(unit_time_keys(owner[sought], start[sought]), "right")
    neighbours = order.take([later - 1, later], mode="clip")

    began = attempts.time[neighbours]
    age = outcomes.time - began
    is_possible = attempt_owner[neighbours] == owner
    if is_timely:
        is_possible &= (age >= -ALLOWED_EARLINESS) & (age <= MAX_DURATION)
    is_too_late = age < -ALLOWED_EARLINESS  # such an attempt is taken only if there is no other
    before, after = np.where(is_possible, np.abs(began - start) + is_too_late * (NEVER // 2), NEVER)
    nearest: Integers = np.where(is_possible.any(axis=0), np.where(before <= after, *neighbours), -1)
    return nearest


def _owners(events: EventRows) -> Integers:
    """Return a number for each event's unit and variation."""
    return events.variation * UNIT_HASH_COUNT + events.unit
