"""The rows of `facts` and `record_problems` in a table file of the lake. No row depends on another file."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR
from contracts.flags import ROUTE_DIMENSIONS
from contracts.wire.markers import CORRECTED_MARKER
from contracts.wire.positions import PositionSet
from export.specs import FACTS, PROBLEMS, TableSpec
from sinks.committing.manifest import FileRef
from sinks.folders import Folder
from sinks.formats.arrays import DictionaryColumn, Integers, map_lookup, to_microseconds
from sinks.formats.digests import digest_of
from sinks.formats.positions import POSITION_COLUMNS
from sinks.formats.tables import read_table_file
from sinks.formats.version_1 import missing_fact_values
from sinks.replay_ledger import LetterStatus, read_letter_statuses
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage

_SENT_BY_OLD_WORKERS: Final = pa.array(["late", "no_exposure"])
"""The reasons of the unjoined records that were dead letters, in files without the column `is_dead_letter`."""


class FileRows:
    """Reads the files of one snapshot. Raises the errors of `read_table_file`."""

    def __init__(self, storage: Storage, snapshot: LakeSnapshot) -> None:
        self._storage = storage
        self._snapshot = snapshot

    @cached_property
    def ledger(self) -> str:
        """A text that changes with the status of any dead letter."""
        return digest_of(self._storage.list(Folder.REPLAYS))

    def read(self, spec: TableSpec, file: FileRef) -> Iterator[pa.Table]:
        """Yield the rows that a file has of one of the two tables."""
        if spec is FACTS:
            pieces = self._read_facts(file) if file.table == "facts" else ()
        else:
            pieces = self._read_problems(file)
        for columns in pieces:
            count = len(columns["partition"])
            arrays = [columns.get(name, pa.nulls(count)).cast(kind) for name, kind in spec.columns.items()]
            yield pa.table(arrays, [*spec.columns])

    def _read_facts(self, file: FileRef) -> Iterator[dict[str, pa.ChunkedArray]]:
        for rows in read_table_file(self._storage, file, FACTS.columns):
            columns = {name: rows[name] for name in rows.column_names}
            columns |= {name: rows[name].fill_null(value) for name, value in missing_fact_values(file.name).items()}
            # The files store an unreported part of a route as empty text.
            yield columns | {name: pc.if_else(pc.equal(rows[name], ""), None, rows[name]) for name in ROUTE_DIMENSIONS}

    def _read_problems(self, file: FileRef) -> Iterator[dict[str, pa.ChunkedArray]]:
        if not self._may_have_problems(file):
            return
        names = [*PROBLEMS.columns, "reason", "mismatched", "is_dead_letter"]
        for stored in read_table_file(self._storage, file, [*names, "values"] if file.table == "unjoined" else names):
            if file.table == "events":
                rows = stored.filter(stored["mismatched"])
                problem = pa.repeat("variation_mismatch", len(rows))
            else:
                rows = stored.filter(~pc.field("reason").isin(["duplicate", "rerouted"]))
                if file.table == "unjoined":
                    rows = rows.filter(map_lookup(rows["values"], CORRECTED_MARKER).is_null())
                problem = rows["reason"]

            if len(rows):
                logs = DictionaryColumn.encode(rows["generation"]).zip_with(DictionaryColumn.encode(rows["topic"]))
                columns = {name: rows[name] for name in rows.column_names}
                columns |= {
                    "records": pa.repeat(1, len(rows)),
                    "problem": problem,
                    "kind": logs.map_to_strings(lambda *log: self._kinds.get(log)),
                }
                yield columns if file.table == "events" else columns | {"status": self._read_statuses(rows)}

    def _may_have_problems(self, file: FileRef) -> bool:
        if file.table != "events":
            return file.table in {"refused", "unjoined"}
        return any(pc.any(rows["mismatched"]).as_py() for rows in read_table_file(self._storage, file, ["mismatched"]))

    def _read_statuses(self, rows: pa.Table) -> pa.Array:
        """Return the status of rejected or unjoined records."""
        statuses: list[str | None] = ["open"] * len(rows)
        if "is_dead_letter" in rows.column_names:
            was_sent = pc.coalesce(rows["is_dead_letter"], pc.is_in(rows["reason"], _SENT_BY_OLD_WORKERS))
            statuses = ["open" if is_letter else None for is_letter in was_sent.to_pylist()]

        for status, settled in self._settled.items():
            for row, position in enumerate(zip(*(rows[name].to_pylist() for name in POSITION_COLUMNS), strict=True)):
                if position in settled:
                    statuses[row] = status
        return pa.array(statuses, pa.string())

    @cached_property
    def _settled(self) -> Mapping[LetterStatus, PositionSet]:
        return {status: settled for status, settled in read_letter_statuses(self._storage).items() if settled}

    @cached_property
    def _kinds(self) -> Mapping[object, str]:
        """The kind of events in each generation's topics."""
        return {
            (log.generation, log.topic): log.kind for manifest in self._snapshot.manifests for log in manifest.logs()
        }


def hours_of_rows(rows: pa.Table | pa.RecordBatch) -> Integers:
    """Return the hour since 1970 of each row of a daily table: that of the first of these times that it has.

    A record without a time is dated 1970-01-01, 00:00. It gets hour 1, since `TableSpec.empty_key` is that of hour 0.
    """
    names = [
        name
        for name in ("requested_at", "called_at", "window_start", "record_time", "event_time")
        if name in rows.column_names
    ]
    times = to_microseconds(pc.coalesce(*(rows[name] for name in names)))
    return np.maximum(times // HOUR, 1)
