"""Tells `evidence correct --model` how the table `model_calls` shows each call outcome, by the code of that table."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import cache, partial
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.flags import Contract
from export.rows.call_reader import EVENT_COLUMNS, CallReader
from export.rows.call_rows import describe_attempts, find_orphans, merge_flags, name_call
from export.rows.calls import Calls
from export.rows.request_rules import CallRecords, RequestRules, Trait, read_rules
from operations.correcting.calls import CallContext, ListedFields, StoredCalls
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from sinks.formats.positions import POSITION_COLUMNS
from sinks.sql_text import quote_identifier
from sinks.storage import open_storage
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.bills import NO_CALL, BillRule
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.views import connect

_MARGIN: Final = 2 * DAY
"""How far from an outcome its exposure and its bills are searched for."""

_COLUMNS: Final = ", ".join(map(quote_identifier, dict.fromkeys([*EVENT_COLUMNS, *POSITION_COLUMNS])))
_QUERY: Final = f"""
    WITH nearby AS NOT MATERIALIZED (
        SELECT {_COLUMNS} FROM events_once WHERE kind <> 'guardrail' AND event_time < make_timestamptz($until + $margin)
    ),
    selected AS (
        SELECT DISTINCT unit_id, user_request_id FROM nearby
        WHERE kind = 'outcome' AND event_time >= make_timestamptz($since) AND event_time < make_timestamptz($until)
    )
    -- A request's copies and bills may name other units.
    FROM nearby
    WHERE unit_id IN (SELECT unit_id FROM selected) OR user_request_id IN (SELECT user_request_id FROM selected)
"""  # noqa: S608 - our own names


def read_calls(lake: str, since: Instant, until: Instant) -> StoredCalls:
    """Return the call outcomes of some time, and of their units in the days around it."""
    events = retry_on_compaction(partial(_read_events, lake, since, until))
    if not len(events):
        return StoredCalls({}, frozenset())
    storage = open_storage(lake)
    return _describe_outcomes(events, stored_contracts(storage, newest_manifests(storage)))


def _describe_outcomes(events: pa.Table, contracts: Sequence[Contract]) -> StoredCalls:
    """Return the context of each call outcome among some rows of `events_once`."""
    records = CallRecords(events)
    traits = records.traits()
    used_traits = {Trait._make(traits.values[code]) for code in np.unique(traits.codes[records.is_call]).tolist()}
    rules = read_rules(contracts, used_traits, answers=())
    reader = CallReader(lambda _: b"", rules, further_columns=["event", *POSITION_COLUMNS])
    calls = Calls.of([reader.convert(events)], rules)

    attempts, merged_row = merge_flags(describe_attempts(calls), rules)
    attempt = calls.attempt.copy()
    is_orphan = find_orphans(calls)
    attempt[is_orphan] = len(calls.attempts) + np.arange(np.count_nonzero(is_orphan))
    rows = np.flatnonzero(attempt >= 0)
    naming = attempts.select(["contract_version", "variation", "model_route", "is_unanswered"]).take(
        merged_row[attempt[rows]]
    )

    *marks, repeated = _read_bills(calls)
    columns = [
        DictionaryColumn.encode(column) for column in (*naming.columns, *(pa.array(mark[rows]) for mark in marks))
    ]
    combined = columns[0].zip_with(*columns[1:])
    distinct = {code: _make_context(rules, *combined.values[code]) for code in np.unique(combined.codes).tolist()}
    contexts = [distinct[code] for code in combined.codes.tolist()]

    lists = calls.reports["listed_calls"]
    has_list = is_set(lists.is_valid())
    for index in np.flatnonzero((repeated[rows] >= 0) & has_list[repeated[rows]]).tolist():
        row = repeated[rows[index]]
        contexts[index] = _of_listed_bill(contexts[index], lists[row].as_py(), counts=not calls.outcomes.cost[row] > 0)

    reports = calls.reports.take(rows)
    positions = zip(*(reports[name].to_pylist() for name in POSITION_COLUMNS), strict=True)
    # A bill without a flag has a row for each flag of its request, which all have the same names.
    by_position = dict(zip(positions, contexts, strict=True))
    return StoredCalls(by_position, frozenset(reports["event"].unique().to_pylist()))


def _read_events(lake: str, since: Instant, until: Instant) -> pa.Table:
    parameters = {"since": since, "until": until, "margin": _MARGIN}
    connection = connect(lake, flag_views=False, records_since=max(since - _MARGIN, 0))
    with closing(connection), translated_errors(lake):
        return connection.sql(_QUERY, params=parameters).to_arrow_table().combine_chunks()


class _Bills(NamedTuple):
    """Columns with an element for each outcome. `CallContext` explains the first three."""

    is_bill: Booleans
    is_covered: Booleans
    is_tied: Booleans
    repeated: Integers
    """The row of the outcome that a bill repeats, or `NO_CALL`."""


def _read_bills(calls: Calls) -> _Bills:
    count = len(calls.outcomes)
    bills = _Bills(calls.outcomes.is_bill, np.zeros(count, bool), np.zeros(count, bool), np.full(count, NO_CALL))
    rows = np.flatnonzero(calls.attempt >= 0)
    attempt = calls.attempt[rows]
    outcomes = calls.with_requests(calls.outcomes.at(rows), attempt)
    if not outcomes.may_be_bill.any():
        return bills

    is_bill, call, _ = outcomes.match_bills(calls.attempts, attempt)
    is_repeat = is_bill & (call != NO_CALL)
    has_cost, has_tokens = outcomes.cost > 0, outcomes.tokens > 0
    bills.is_bill[rows] = is_bill
    bills.repeated[rows[is_repeat]] = rows[call[is_repeat]]

    def is_repeated_by(chosen: Booleans) -> Booleans:
        return np.isin(np.arange(len(rows)), call[chosen & is_repeat])

    def shares_attempt_with(chosen: Booleans) -> Booleans:
        return np.isin(attempt, attempt[chosen])

    # If either side lacks tokens, a bill that repeats nothing may still be the bill of this very call.
    is_billed = is_repeated_by(has_cost) | (shares_attempt_with(is_bill & has_cost) & ~has_tokens)
    is_doubted = shares_attempt_with(is_bill & has_cost & ~is_repeat & ~has_tokens)
    is_billed |= is_doubted & (outcomes.bill_rule != BillRule.FURTHER_CALLS)
    bills.is_covered[rows] = np.where(is_bill, shares_attempt_with(~is_bill & outcomes.has_usage), is_billed)

    is_matched_by_cost = is_repeat & ~(has_tokens & has_tokens[call]) & (outcomes.bill_rule[call] != BillRule.COPIES)
    bills.is_tied[rows] = is_matched_by_cost | is_repeated_by(is_matched_by_cost)
    return bills


def _make_context(
    rules: Mapping[str, RequestRules],
    version: str | None,
    variation: str,
    reported: str | None,
    is_unanswered: bool,  # noqa: FBT001
    *marks: bool,
) -> CallContext:
    name = cache(partial(name_call, rules, version, variation))

    def name_listed(call: ListedFields) -> str | None:
        return name(call.get("model"), call.get("ending") in {"failed", "empty", "cancelled"}, bool(call.get("helper")))

    is_bill, is_covered, is_tied = marks
    return CallContext(name(reported, is_unanswered), name_listed, is_bill, is_covered, is_tied)


def _of_listed_bill(context: CallContext, listed: str, *, counts: bool) -> CallContext:
    """Return the context of a bill that repeats an outcome with a list. It `counts` if that outcome has no cost."""
    models = frozenset(context.name_model(call) for call in msgspec.json.decode(listed) if "inputTokens" in call)
    if len(models) > 1:
        return context._replace(model=None, shared_by=models if counts else frozenset())
    return context._replace(model=next(iter(models), context.model))
