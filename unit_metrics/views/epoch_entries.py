"""Computes an entry for each unit and epoch of an A/B test, for the view `units_<flag key>`.

The duplicates, steps, windows and aggregates are those of a readout. But an entry has only the events of its own
variation, and keeps those of the state `offline`; see "What counts" in docs/detection.md.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration
from contracts.flags import ALLOWED_EARLINESS
from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Integers
from unit_metrics.entries.call_counts import as_attempts, find_steps
from unit_metrics.entries.doubted_ids import CheckedEvents
from unit_metrics.entries.measuring import combine_steps, measure_means
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.ranges import EntryWindows, UnitEvents, sort_by_unit
from unit_metrics.lake.batches import combine_batches, filter_batch
from unit_metrics.lake.record_selection import RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.rows.chunks import CALLS_PER_CHUNK, as_dropped, estimate_bytes, mark_duplicates
from unit_metrics.rows.epoch_rows import CALL_MARKS, EXPOSURE_COLUMNS, EpochConverter
from unit_metrics.rows.outside_readings import OutsideReadings
from unit_metrics.rows.passes import ChunkPasses
from unit_metrics.rows.reading_rows import UNNAMED, ReadingConverter
from unit_metrics.rows.unit_slice import UnitSlice


@dataclass(frozen=True)
class EpochTask:
    """Reads the entries of a part of the snapshot. They have the columns of their calls, and of the metrics."""

    calls: EpochConverter
    readings: ReadingConverter
    epochs: Integers
    """The epoch of each version."""
    fact_window: Duration
    longest_window: Duration

    def __call__(self, records: LakeRecords) -> pa.Table:
        schemas = self.calls.schema, self.readings.schema
        call_count = records.snapshot.rows // 2  # an estimate
        chunk_count = call_count // CALLS_PER_CHUNK + 1
        chunk_bytes = sum(estimate_bytes(schema, call_count // chunk_count + 1) for schema in schemas)
        passes = ChunkPasses(*schemas, partial(self._read_rows, records), self._compute_entries)
        return pa.concat_tables(passes.run(UnitSlice(0, 1, (), chunk_count, range(chunk_count)), chunk_bytes))

    def measure_owners(self, entries: pa.Table, converter: ReadingConverter, records: LakeRecords) -> pa.Table:
        """Add the metrics of customers or similar units to all entries. Only a customer's first entry has values."""
        rows = pa.Table.from_batches(converter.read_other_sources(records, UnitSlice(0, 1)), converter.schema)
        counted = self._count_once(rows, entries, converter)
        owners = {
            "unit": entries[f"owner_{converter.sources[0].unit}"],
            "time": entries["time"],
            "version": entries["version"],
            **dict.fromkeys(["variation", "copy"], pc.rank(entries["unit_id"])),  # the lower ID is first in a tie
        }
        calls, readings = sort_by_unit(pa.table(owners), counted)
        entering = self._first_per_epoch(calls.without(calls["unit"] == 0))

        for name, values in measure_means(entering, readings, converter.sources).items():
            column = np.full(len(entries), np.nan)
            column[entering.rows] = values
            entries = entries.append_column(name, pa.array(column))
        return entries

    def _count_once(self, readings: pa.Table, calls: pa.Table, converter: ReadingConverter) -> pa.Table:
        corrected = converter.correct(readings, self.longest_window)
        counted = OutsideReadings(corrected.rows, calls, converter.flagless_columns).counted()
        return CheckedEvents.of_readings(counted, self.longest_window).count_once()

    def _read_rows(self, records: LakeRecords, units: UnitSlice) -> Iterator[pa.RecordBatch]:
        def in_slice(calls: pa.RecordBatch) -> pa.RecordBatch:
            return filter_batch(calls, units.contains(calls["unit"].to_numpy()))

        flag_key = self.readings.contract.flag_key
        exposures = RecordSelection(flag_key, ["exposure"], EXPOSURE_COLUMNS, self.readings.events_since)
        for selection, rows in records.read(exposures, self.readings.selection):
            if selection is exposures:
                yield in_slice(self.calls.convert_exposures(rows))
            else:
                yield self.readings.convert_events(rows, units)
        for _, rows in records.read_duplicates(self.readings.selection):  # a correction's original may be among them
            yield as_dropped(self.readings.convert_events(rows, units))
        for facts in combine_batches(records.read_facts(flag_key, self.calls.fact_columns)):
            yield in_slice(self.calls.convert_facts(facts))
        yield from self.readings.read_other_sources(records, units)

    def _compute_entries(self, all_calls: pa.Table, all_readings: pa.Table) -> pa.Table:
        is_fact = all_calls["is_fact"]
        is_duplicate = mark_duplicates(all_calls.append_column("is_dropped", is_fact), self.longest_window)
        counted = self._count_once(all_readings, all_calls, self.readings)
        calls, readings = sort_by_unit(all_calls, counted)
        calls = calls.without(is_duplicate[calls.rows] & ~calls["is_fact"])

        exposures = calls.without(calls["is_fact"])
        if exposures["request_key"].any():
            readings = combine_steps(readings, find_steps(as_attempts(exposures), readings), self.readings.sources[0])

        entering = self._first_per_epoch(self._find_eligible(calls))
        by_variation = (
            entering.without(entering["variation"] != number) for number in np.unique(entering["variation"])
        )
        groups = [*by_variation] or [entering]
        return pa.concat_tables(self._describe(group, exposures, readings) for group in groups)

    def _find_eligible(self, calls: UnitEvents) -> UnitEvents:
        """Return the calls at which a unit can enter. An exposure cannot if an excluded call may share its window."""
        tested = calls.without(~calls["is_in_test"])
        if not tested["is_left_out"].any():
            return tested
        windows = EntryWindows(tested, tested.unit, tested["time"], NEVER)
        nearby = windows.ranges(MetricWindow.fixed(self.fact_window), 1 - self.fact_window)
        is_near_excluded = nearby.count(tested["is_left_out"]) > 0
        return tested.without(np.where(tested["is_fact"], tested["is_left_out"], is_near_excluded))

    def _first_per_epoch(self, calls: UnitEvents) -> UnitEvents:
        _, firsts = np.unique(self.epochs[calls["version"]] * calls.unit_count + calls.unit, return_index=True)
        return UnitEvents(calls.table, calls.rows[firsts], calls.unit[firsts], calls.unit_count)

    def _describe(self, entering: UnitEvents, exposures: UnitEvents, readings: UnitEvents) -> pa.Table:
        """Return the entries of one variation, given their calls."""
        variation = entering["variation"].max(initial=0)
        windows = EntryWindows(exposures, entering.unit, entering["time"], NEVER)
        longest = MetricWindow.fixed(self.longest_window)
        later_calls = windows.ranges(longest)
        events = EntryWindows(readings, entering.unit, entering["time"], NEVER).ranges(longest, -ALLOWED_EARLINESS)
        is_own = exposures["variation"] == variation
        names_other = (readings["named"] != UNNAMED) & (readings["named"] != variation)

        marks = {name: later_calls.count(is_own & exposures[name]) > 0 for name in CALL_MARKS}
        marks["crossover"] = later_calls.count(~is_own) > 0
        marks["variation_mismatch"] = (events.count(names_other) > 0) & ~marks["crossover"] & ~entering["crossover"]
        marks["answered"] = events.count(readings["is_outcome"]) > 0

        columns = {name: entering.table[name].take(entering.rows) for name in entering.table.column_names}
        columns |= {name: is_marked | entering[name] for name, is_marked in marks.items()}
        for name in (f"owner_{attribute}" for attribute in self.calls.owners):  # a customer may log in later
            named = exposures.without(exposures[name] == 0)
            first_owner = np.zeros(exposures.unit_count, np.uint64)
            first_owner[named.unit[::-1]] = named[name][::-1]  # the last assignment to an element stays
            columns[name] = np.where(entering[name] == 0, first_owner[entering.unit], entering[name])
        return pa.table(columns | measure_means(entering, readings.without(names_other), self.readings.sources))
