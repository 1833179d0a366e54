"""Writes the results of flags as Parquet files, to a directory or a bucket."""

import tempfile
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
import pyarrow.parquet as pq

from contracts.errors import SettingsError, StorageUnavailable
from contracts.flags import load_contract
from operations.results.tables import metrics_table
from readout.decide.readout import readout
from readout.observe.lake import observe_snapshot
from sinks.storage import Storage, is_bucket, location_of, open_storage
from sinks.storage.temporary import process_directory
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.view import comparison_rows, comparison_schema, read_comparison_rows
from unit_metrics.query.calls import read_calls
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_in_tasks

TABLES: Final = ("units", "calls", "metrics")
"""The files are replaced in this order, so a new `metrics` file shows that the other files are new too."""


class ExportedFlag(msgspec.Struct, frozen=True):
    """The files of one flag."""

    flag_key: str
    directory: str
    rows: dict[str, int]
    """The number of rows in each table."""


class ExportDestination:
    """A directory or bucket prefix outside of the lake."""

    def __init__(self, place: str, lake: str) -> None:
        """Validate the destination without writing to it. Raises SettingsError if it cannot be used."""
        if not place:
            raise SettingsError("--to is empty; name a directory, or a bucket such as s3://evidence/results")
        self.as_given = place.rstrip("/")
        self.place = _resolve_location(place)
        if f"{self.place}/".startswith(f"{_resolve_location(lake)}/"):
            raise SettingsError(f"--to {place} is inside the lake; name a location outside the lake")
        if not is_bucket(place) and Path(self.place).is_file():
            raise SettingsError(f"--to {place} is a file; name a directory")
        try:
            self.storage: Storage = open_storage(self.place)
        except SettingsError as error:
            raise SettingsError(str(error).replace("EVIDENCE_LAKE=", "--to ")) from None


def export_flag(lake: str, flag_key: str, destination: ExportDestination, now: datetime) -> ExportedFlag:
    """Write a flag's units, calls and metrics as Parquet files, and return where they are and their row counts.

    All files are computed first, from one snapshot of the lake. Then each file is replaced atomically.
    """
    folder = _folder_of(flag_key)
    with tempfile.TemporaryDirectory(prefix="results-", dir=process_directory()) as scratch:
        files = {table: Path(scratch) / f"{table}.parquet" for table in TABLES}

        def write(reader: SnapshotReader) -> None:
            history = ExperimentHistory.read(reader, flag_key)
            observed, population = observe_snapshot(reader, history, now, with_ids=True)
            units = comparison_rows(population) if population else read_comparison_rows(reader, history)
            with closing(reader.whole.open()) as connection:
                calls = read_calls(connection, load_contract(observed.contract, f"{flag_key}.yaml"))
                calls.write_parquet(str(files["calls"]), compression="zstd")
            try:
                with pq.ParquetWriter(files["units"], comparison_schema(history.contracts), compression="zstd") as file:
                    for batch in units:
                        file.write_batch(batch)
                pq.write_table(metrics_table(readout(observed)), files["metrics"], compression="zstd")
            except OSError as error:
                raise StorageUnavailable(f"cannot write in {scratch}: {error}; set TMPDIR to another disk") from None

        read_in_tasks(lake, flag_key, write)
        rows = {table: pq.read_metadata(file).num_rows for table, file in files.items()}
        for file in files.values():
            destination.storage.replace(f"{folder}/{file.name}", file.read_bytes())
    return ExportedFlag(flag_key, f"{destination.as_given}/{folder}", rows)


def _resolve_location(place: str) -> str:
    """Return a bucket's normalized URL, or a directory's absolute path."""
    return location_of(place) if is_bucket(place) else str(Path(place).expanduser().resolve())


def _folder_of(flag_key: str) -> str:
    """Escape a flag key, which may contain `/` or be `..`, as the name of one folder that is not hidden."""
    name = quote(flag_key, safe="")
    return f"%2E{name[1:]}" if name.startswith(".") else name
