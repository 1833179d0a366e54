"""Computes the entries of some units from all their calls and readings, and then their recounts. Pure.

A *recount* gives the samples of a second reading: it counts a scope under another assumption, such as that all bills
are copies. Only the units that the assumption changes are computed again. They get further entries, which are only
in the recount's scope. Each other unit's entry joins that scope as it is.

A unit's entries must not depend on other units, nor on the query's times in any other way than `changed_units` says.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Integers
from unit_metrics.entries.call_counts import CallRoles, describe_calls
from unit_metrics.entries.doubted_ids import (
    CheckedEvents,
    CheckedRequests,
    count_doubted_ids,
    recount_rows,
    with_updates,
)
from unit_metrics.entries.measuring import combine_steps, measure
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.first_exposures import FirstExposures, count_members
from unit_metrics.kernel.outages import OutageIntervals
from unit_metrics.kernel.ranges import sort_by_unit
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.rows.chunks import has_unit, mark_duplicates, with_columns
from unit_metrics.rows.entry_query import BILL_RECOUNTS, OUTSIDE_RECOUNTS, EntryQuery, recount_in
from unit_metrics.rows.outside_readings import OutsideReadings
from unit_metrics.rows.reading_rows import ReadingConverter
from unit_metrics.rows.updates import select_updates

_SPANS: Final = pa.list_(pa.list_(pa.int64()))


class _Count(NamedTuple):
    """Some entries, and the hashes of the units with doubts."""

    entries: pa.Table
    with_doubted_requests: Integers
    with_doubted_bills: Mapping[BillRule, Integers]
    """By the rule under which those bills would count otherwise."""


class _Recount(NamedTuple):
    """The entries that replace those of some units, in some scopes."""

    scopes: Sequence[str]
    units: Integers
    entries: pa.Table


@dataclass(frozen=True)
class EntryComputer:
    """Computes the entries of a query."""

    query: EntryQuery
    readings: ReadingConverter
    windows: Sequence[MetricWindow]
    counted_routes: Sequence[tuple[int, MetricWindow]]
    """The variation index and the metric window of each `ran_…` column, which says how often a route ran."""

    def __call__(self, all_calls: pa.Table, all_readings: pa.Table) -> pa.Table:
        """Return the entries of some units, given all their rows. The calls must be `with_reused_ids`."""
        longest_window = self._window.maximum
        checked_calls = CheckedEvents.of_calls(all_calls, longest_window)
        corrected = self.readings.correct(all_readings, longest_window)
        outside = OutsideReadings(corrected.rows, all_calls, self.readings.flagless_columns)
        of_flag = outside.marked() if self.query.only else outside.counted()
        checked_readings = CheckedEvents.of_readings(of_flag, longest_window)
        calls, readings = checked_calls.count_once(), checked_readings.count_once()
        counted = self._count(calls, readings)
        if not self.query.with_recounts:
            return counted.entries

        updates = readings[:0]
        if corrected.redated:
            metrics = self.readings.sources[0].columns
            redated = replace(outside, rows=corrected.redated).counted()
            updates = select_updates(redated, calls, metrics, self.query.grows_until)
        recounts = [
            *self._recount_ids(checked_calls, checked_readings, updates, counted.with_doubted_requests),
            *self._recount_bills(calls, readings, counted.with_doubted_bills),
            *self._recount_outside(calls, outside),
        ]
        for scope, spans in self.query.outages.items():
            recounts += self._recount_without(calls, readings, scope, spans)
        return self._combine(counted.entries, recounts)

    def _recount_ids(
        self, calls: CheckedEvents, readings: CheckedEvents, updates: pa.Table, with_doubted_requests: Integers
    ) -> Iterator[_Recount]:
        units = np.concatenate([calls.doubted_units, readings.doubted_units, with_doubted_requests, _units(updates)])
        if len(units):
            for scopes, own_calls, own_readings in recount_rows(calls, readings, units):
                count = self._count(_in_first_scope(own_calls), with_updates(own_readings, updates), overrules_ids=True)
                yield _Recount(scopes, units, count.entries)

    def _recount_bills(
        self, calls: pa.Table, readings: pa.Table, units_by_rule: Mapping[BillRule, Integers]
    ) -> Iterator[_Recount]:
        for rule, units in units_by_rule.items():
            if len(units):
                own_calls, own_readings = (rows.filter(has_unit(rows, units)) for rows in (calls, readings))
                own_readings = with_columns(own_readings, bill_rule=np.full(len(own_readings), rule, np.int8))
                yield _Recount(
                    [BILL_RECOUNTS[rule]], units, self._count(_in_first_scope(own_calls), own_readings).entries
                )

    def _recount_outside(self, calls: pa.Table, outside: OutsideReadings) -> Iterator[_Recount]:
        for about, recount in OUTSIDE_RECOUNTS.items():
            if len(units := outside.changed_units(about)):
                own_calls, own_readings = (
                    rows.filter(has_unit(rows, units)) for rows in (calls, outside.counted(about))
                )
                own_readings = own_readings.filter(~mark_duplicates(own_readings, self._window.maximum))
                scopes = [recount_in(scope, recount) for scope in self.query.scopes]
                yield _Recount(scopes, units, self._count(own_calls, own_readings).entries)

    def _recount_without(
        self, calls: pa.Table, readings: pa.Table, scope: str, spans: Sequence[TimeSpan]
    ) -> Iterator[_Recount]:
        """Leave out the calls of some times with their outcomes, and all other events of those times."""
        units = np.concatenate([_units(rows)[is_during(spans, rows["time"].to_numpy())] for rows in (calls, readings)])
        if len(units):
            calls, readings = (rows.filter(has_unit(rows, units)) for rows in (calls, readings))
            offline_marks = is_during(spans, calls["time"].to_numpy()) * np.uint16(CallMark.OFFLINE)
            calls = with_columns(calls, marks=calls["marks"].to_numpy() | offline_marks)
            readings = readings.filter(~is_during(spans, readings["time"].to_numpy()))
            yield _Recount([scope], units, self._count(_in_first_scope(calls), readings).entries)

    def _combine(self, entries: pa.Table, recounts: Sequence[_Recount]) -> pa.Table:
        """Return all entries, with the bits of the recounts after those of the other scopes."""
        bits, counted_scope = self.query.scope_bits, self.query.recounts

        def bits_of(names: Collection[str], own_entries: pa.Table) -> Integers:
            """Return the bits of these recounts, for the entries that are in the scopes which they count."""
            own = own_entries["scopes"].to_numpy().astype(np.int64)
            recount_bits = np.zeros(len(own), np.int64)
            for name in names:
                is_in_counted_scope = (own >> bits[counted_scope[name]]) & 1
                recount_bits |= is_in_counted_scope << bits[name]
            return recount_bits

        scopes = entries["scopes"].to_numpy() | bits_of(counted_scope, entries)
        further = []
        for recount in recounts:
            scopes[has_unit(entries, recount.units)] &= ~sum(1 << bits[scope] for scope in recount.scopes)
            further.append(with_columns(recount.entries, scopes=bits_of(recount.scopes, recount.entries)))
        return pa.concat_tables([with_columns(entries, scopes=scopes), *further], promote_options="default")

    @property
    def _window(self) -> MetricWindow:
        """The metric window that covers all others."""
        return MetricWindow(max(each.minimum for each in self.windows), max(each.maximum for each in self.windows))

    def _count(self, counted_calls: pa.Table, counted_readings: pa.Table, *, overrules_ids: bool = False) -> _Count:
        """Compute entries from rows without duplicates. With `overrules_ids`, they get the column `doubts`."""
        query = self.query
        contract = self.readings.contract
        calls, readings = sort_by_unit(counted_calls, counted_readings)
        is_offline = CallMark.OFFLINE.is_in(calls["marks"])
        aftermaths = OutageIntervals.of(calls.unit, calls["time"], is_offline)
        calls = calls.without(is_offline)
        readings = readings.without(aftermaths.contain(readings.unit, readings["time"]))
        requests = CheckedRequests.of(calls, readings)
        if overrules_ids:
            calls = requests.split()

        entering = FirstExposures.among(calls)
        roles = CallRoles(contract, calls, readings)
        columns = describe_calls(entering, roles, self.windows, self.counted_routes, query.grows_until)
        if overrules_ids:
            columns["doubts"] = count_doubted_ids(entering, requests, readings, self._window, query.grows_until)

        sources = self.readings.sources
        doubted_bills = {}
        if roles.steps is not None:
            units = _units(readings.table)[readings.rows[roles.steps.is_doubted]]
            is_copy = roles.steps.is_copy[roles.steps.is_doubted]
            doubted_bills = {BillRule.COPIES: units[~is_copy], BillRule.FURTHER_CALLS: units[is_copy]}
            readings = combine_steps(readings, roles.steps, sources[0])
        deciding = [metric for metric in contract.all_metrics if metric.role != "other"]
        columns |= measure(
            entering,
            readings,
            sources,
            self._window.maximum,
            grows_until=query.grows_until,
            with_calls=query.with_ids,
            with_readings=bool(query.only),
            deciding=deciding,
        )

        for number in range(len(query.ids)):
            columns[f"has_id_{number}"] = np.isin(entering.unit, calls.unit[calls[f"id_{number}"] != 0])
        if query.unit:
            columns["members"] = count_members(entering)
        if query.only:
            spans = np.column_stack([aftermaths.since, aftermaths.until]).tolist()
            columns["aftermaths"] = pa.array([spans] * len(entering.positions), _SPANS)
        return _Count(pa.table(columns), requests.doubted_units, doubted_bills)


def _units(rows: pa.Table) -> Integers:
    return np.asarray(rows["unit"].to_numpy()).view(np.int64)


def _in_first_scope(calls: pa.Table) -> pa.Table:
    return with_columns(calls, scopes=calls["scopes"].to_numpy() & 1)
