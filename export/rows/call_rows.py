"""Computes the rows of `model_calls`, in two passes. Pure.

`describe_attempts` needs all calls of a unit, and gives a row for each attempt under each flag. `call_rows` needs all
these rows of one time, whatever their units. It keeps one copy of each attempt, and divides that into its calls.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.events import UNNAMED
from contracts.wire.columns import TIMESTAMP
from export.rows.calls import CALL_TOKEN_COLUMNS, USAGE_COLUMNS, Calls, Outcomes, as_counts
from export.rows.flag_copies import number_copies, unite_maps
from export.rows.listed_calls import CALL_SCHEMA, may_have_repeats, read_listed, start_times
from export.rows.request_rules import NO_FLAG, RequestRules, states_at
from export.rows.shared_calls import MAPS_BY_FLAG, SharedCalls, maps_by_flag
from export.rows.unassigned import known_units
from export.specs import MODEL_CALLS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, as_array, is_run_start, list_offsets
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set, latest_marked_row
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS
from unit_metrics.kernel.calls import NO_KEY, CallMark, Codes
from unit_metrics.kernel.usage import RequestMembers

_IDS: Final = ("unit_id", "user_request_id", "trace_id", "event_id")

_ROUTE: Final = ("model_route", "prompt_version")

TEXTS: Final = (*_IDS, "flag_key", "variation", "contract_version", *_ROUTE, "error_type", "attributes")
"""The columns that an attempt has from its exposure, and an outcome without an attempt from its own row."""

_ENDINGS: Final = ("answered", "abandoned", "failed", "cancelled", *ANSWER_FAULTS)
"""If several apply, the last counts."""


def describe_attempts(calls: Calls) -> pa.Table:
    """Return a row for each attempt, and for each outcome that has usage but no attempt."""
    paired, attempts = calls.with_each_bill_once(), calls.attempts
    lists = paired.reports["listed_calls"]
    # Two runs of one request may begin in the same millisecond. These runs are known to be no copies of the other run.
    is_own_run = is_set(calls.exposures["flag_key"].is_null()) | paired.by_attempt.any(may_have_repeats(lists))
    columns = _add_up(paired.outcomes, lists, paired.by_attempt, attempts.marks) | {
        "time": attempts.time,
        "event": attempts.call_id,
        "request": attempts.request_key * (attempts.has_request_id & ~is_own_run),
        "orphan": np.zeros(len(attempts), np.int64),
    }
    rows = _with_texts(calls.exposures, columns, calls.rules)

    is_orphan = find_orphans(calls)
    if not is_orphan.any():
        return rows
    outcomes, reports = calls.outcomes.at(is_orphan), calls.reports.filter(is_orphan)
    alone = RequestMembers(np.arange(len(outcomes)), len(outcomes))
    columns = _add_up(outcomes, reports["listed_calls"], alone, np.zeros(len(outcomes), np.uint8)) | {
        "time": outcomes.time,
        # An outcome that is dated like an attempt of its request is no copy of that attempt.
        "event": -outcomes.call_id,
        "request": -outcomes.request_key,
        "orphan": hash_outcomes(outcomes),
    }
    return pa.concat_tables([rows, _with_texts(reports, columns, calls.rules)])


def find_orphans(calls: Calls) -> Booleans:
    """Return which outcomes have usage but no attempt."""
    return (calls.attempt < 0) & (calls.outcomes.has_usage | is_set(calls.reports["listed_calls"].is_valid()))


def _with_texts(events: pa.Table, columns: Mapping[str, Any], rules: Mapping[str, RequestRules]) -> pa.Table:
    texts = {name: events[name] for name in TEXTS}
    texts["unit_id"] = known_units(events)
    texts["state"] = states_at(rules, events["contract_version"], columns["time"])
    return pa.table({**texts, **columns})


def hash_outcomes(outcomes: Outcomes) -> Integers:
    """Return a hash that an outcome shares with its copies under other flags. It is never 0."""
    is_known_by_id = outcomes.is_from_client | (outcomes.request_key == NO_KEY)
    name = np.where(is_known_by_id, outcomes.call_id, outcomes.request_key)
    return hash_rows(outcomes.time, np.where(name != 0, name, outcomes.unit), np.nan_to_num(outcomes.cost)) | 1


def call_rows(attempts: pa.Table, rules: Mapping[str, RequestRules], shared_calls: SharedCalls) -> pa.Table:
    """Return the calls of some rows from `describe_attempts`. `with_estimates` gives the abandoned calls their cost."""
    merged, _ = merge_flags(attempts, rules)
    attempt, calls = _divide(merged)
    began, ended = (merged[name].to_numpy()[attempt] for name in ("time", "ended"))
    first_call = latest_marked_row(is_run_start(attempt))

    version, variation = (DictionaryColumn.encode(merged[name]) for name in ("contract_version", "variation"))
    naming = version.zip_with(variation).take(attempt)
    reported = DictionaryColumn.encode(calls["reported_model"])
    is_unanswered = is_set(calls["failed"]) | is_set(pc.equal(calls["ending"], "cancelled"))
    roles = (DictionaryColumn.encode(column) for column in (pa.array(is_unanswered), calls["is_helper"]))
    shared = merged.select([*_IDS, *MAPS_BY_FLAG, "attributes", "prompt_version"])

    # Beside a list, a bill is a call of its own, which may be that of the abandoned stream.
    has_bill = (is_set(merged["is_call"]) & (merged["cost"].to_numpy() > 0))[attempt]
    is_abandoned = is_set(pc.equal(calls["ending"], "abandoned"))
    if len(attempt) != len(merged) or not is_run_start(attempt).all():
        shared = shared.take(attempt)

    columns = {name: table[name] for table in (shared, calls) for name in table.column_names} | {
        "called_at": pa.array(start_times(calls, attempt, began, ended), TIMESTAMP),
        "step": np.arange(len(attempt)) - first_call + 1,
        "model": naming.zip_with(reported, *roles).map_to_strings(partial(name_call, rules)),
        "cost_is_estimated": is_abandoned & is_set(calls["cost"].is_null()) & ~has_bill,
        "reported_model": reported.map_to_strings(lambda name: None if name == UNNAMED else name),
        **{name: as_counts(calls[name].to_numpy()) for name in CALL_TOKEN_COLUMNS},
    }
    return shared_calls.merge(pa.table(columns), began, ended).select(MODEL_CALLS.schema.names)


def _add_up(outcomes: Outcomes, lists: pa.ChunkedArray, by_attempt: RequestMembers, marks: Codes) -> dict[str, Any]:
    """Return each attempt's `lists` with their totals, and the one call that its other outcomes describe."""
    count = by_attempt.request_count
    is_listed = np.asarray(lists.is_valid())
    if is_listed.any():  # an empty list hides no cost
        is_listed = is_listed & ~(is_set(pc.equal(lists, "[]")) & (np.abs(outcomes.cost) > 0))
    rows = np.flatnonzero(is_listed)
    rows = rows[np.lexsort([outcomes.call_id[rows], outcomes.time[rows], by_attempt.request[rows]])]
    offsets = list_offsets(by_attempt.request[rows], count)

    ending = by_attempt.any(outcomes.is_abandoned).astype(np.int8)
    ending[CallMark.FAILED.is_in(marks)] = _ENDINGS.index("failed")
    ending[CallMark.CANCELLED.is_in(marks)] = _ENDINGS.index("cancelled")
    for fault, bit in ANSWER_FAULTS.items():
        ending[by_attempt.any(outcomes.faults & bit > 0)] = _ENDINGS.index(fault)

    has_list = by_attempt.any(is_listed)
    is_call = by_attempt.any(~is_listed & outcomes.has_usage & (~outcomes.is_cached | (np.abs(outcomes.cost) > 0)))
    is_call |= ~has_list & (~by_attempt.any(outcomes.is_cached) | CallMark.FAILED.is_in(marks))
    usage = {name: getattr(outcomes, name) for name in USAGE_COLUMNS}
    return {
        "lists": pa.ListArray.from_arrays(offsets, as_array(lists.take(rows))),
        "totals": pa.ListArray.from_arrays(offsets, pa.array(outcomes.cost[rows])),
        "ended": np.nan_to_num(by_attempt.max(outcomes.time, where=is_listed)).astype(np.int64),
        "is_call": is_call,
        "ending": ending,
        "failed": CallMark.FAILED.is_in(marks),
        "is_unanswered": CallMark.FAILED.is_in(marks) | (ending == _ENDINGS.index("cancelled")),
        "latency_ms": by_attempt.max(outcomes.latency, where=~is_listed),
        **{name: by_attempt.sum(values, where=~is_listed & ~np.isnan(values)) for name, values in usage.items()},
        # These three say which copy knows most.
        "costs": np.bincount(by_attempt.request[~np.isnan(outcomes.cost)], minlength=count),
        "version": np.nan_to_num(by_attempt.max(outcomes.version, where=outcomes.version > 0)),
        "outcomes": np.bincount(by_attempt.request, minlength=count),
    }


def merge_flags(attempts: pa.Table, rules: Mapping[str, RequestRules]) -> tuple[pa.Table, Integers]:
    """Return one row for each attempt, with the `variations`, `states` and `attributes` of all copies; and their rows.

    Its numbers come from the copy with the most costs and the newest correction. Its IDs, and the names of its models,
    come from the first flag that plans a model, or else from the first flag.
    """
    flags, version, variation = (
        DictionaryColumn.encode(attempts[name]) for name in ("flag_key", "contract_version", "variation")
    )
    ranks = {name: rank for rank, name in enumerate(sorted(filter(None, flags.values)), 1)}
    flag = flags.map_to_integers(lambda name: ranks.get(name, 0))
    time, event, request = (attempts[name].to_numpy() for name in ("time", "event", "request"))
    number = number_copies(time, flag, lambda: hash_texts(attempts["unit_id"]), event, request)
    count = int(number.max(initial=-1)) + 1

    by_flag = np.argsort(number * (len(ranks) + 1) + flag, kind="stable")
    columns = maps_by_flag(attempts.select(["flag_key", *MAPS_BY_FLAG.values()]).take(by_flag), number[by_flag], count)
    if count == len(attempts) and not attempts["attributes"].null_count:  # nothing to merge, or to replace by {}
        for name, maps in columns.items():
            attempts = attempts.append_column(name, maps.take(number))
        return attempts, np.arange(count)

    def choose(*merits: np.ndarray) -> Integers:
        """Return each attempt's copy with the highest merits, the first of which counts most."""
        rows = by_flag
        for merit in merits:
            highest = np.maximum.reduceat(merit[rows], np.flatnonzero(is_run_start(number[rows])))
            rows = rows[merit[rows] == highest[number[rows]]]
        return rows[is_run_start(number[rows])]

    plans_model = version.zip_with(variation).where(lambda name, own: name_call(rules, name, own, None) is not None)
    is_named = {
        part: DictionaryColumn.encode(attempts[part]).where(lambda name: name not in {None, UNNAMED}) for part in _ROUTE
    }
    columns["attributes"] = unite_maps(attempts["attributes"].take(by_flag), number[by_flag], count)
    for names, rows in (
        ([*_IDS, "contract_version", "variation"], choose(plans_model)),
        *(([part], choose(is_named[part], plans_model)) for part in _ROUTE),
        (attempts.column_names, choose(*(attempts[name].to_numpy() for name in ("costs", "version", "outcomes")))),
    ):
        columns |= {name: attempts[name].take(rows) for name in names if name not in columns}
    return pa.table(columns), number


def _divide(attempts: pa.Table) -> tuple[Integers, pa.Table]:
    """Return the calls of some attempts in their order, with the columns `CALL_SCHEMA`, and the row of each attempt."""
    own = {name: pa.array(attempts[name].to_numpy(), from_pandas=True) for name in ("latency_ms", *USAGE_COLUMNS)} | {
        "reported_model": attempts["model_route"],
        "start_ms": pa.nulls(len(attempts)),
        "repeats": pa.nulls(len(attempts)),
        "is_helper": np.zeros(len(attempts), bool),
        "ending": pa.array(_ENDINGS).take(attempts["ending"]),
        "failed": attempts["failed"],
        "error_type": pc.if_else(attempts["failed"], attempts["error_type"], None),
    }
    is_call = is_set(attempts["is_call"])
    unlisted = pa.table(own).select(CALL_SCHEMA.names).cast(CALL_SCHEMA).filter(is_call)

    lists = as_array(attempts["lists"])
    if not len(lists.flatten()):
        return np.flatnonzero(is_call), unlisted
    number, listed = read_listed(lists.flatten(), as_array(attempts["totals"]).flatten().to_numpy())
    attempt = np.append(pc.list_parent_indices(lists).to_numpy()[number], np.flatnonzero(is_call))
    order = np.argsort(attempt, kind="stable")
    return attempt[order], pa.concat_tables([listed.cast(CALL_SCHEMA), unlisted]).take(order)


def name_call(  # noqa: PLR0913, PLR0917 - the columns of a call
    rules: Mapping[str, RequestRules],
    version: str | None,
    variation: str,
    reported: str | None,
    is_unanswered: bool = False,  # noqa: FBT001, FBT002
    is_helper: bool = False,  # noqa: FBT001, FBT002
) -> str | None:
    """Return a call's `model`."""
    if is_helper and reported in {None, UNNAMED}:  # a variation plans only the model that answers
        return None
    return rules[version or NO_FLAG].model_name(variation, reported, is_unanswered * CallMark.UNANSWERED.value)
