"""Writes the results of flags as Parquet files, to a directory or a bucket."""

import re
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from functools import partial
from pathlib import Path
from typing import Final, Literal
from urllib.parse import quote

import msgspec
import pyarrow.parquet as pq

from contracts.errors import SettingsError
from contracts.times import to_microseconds
from operations.readouts.fingerprint import read_fingerprint
from operations.readouts.freshness import ReadoutInputs, choose_refresh
from operations.results.exported_calls import ExportedCalls, update_calls
from operations.results.tables import metrics_table, segments_table
from readout.decide.readout import readout
from readout.observe.lake import observe_snapshot
from sinks.storage import Storage, is_bucket, location_of, open_location
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment
from unit_metrics.views.calls import CallFiles
from unit_metrics.views.comparison import comparison_rows, comparison_schema, read_comparison_rows

CallsLayout = Literal["file", "daily", "none"]
_ComputeCalls = Callable[[ExportedCalls], tuple[ExportedCalls, CallFiles | None]]

_UNITS: Final = "units.parquet"
_SEGMENTS: Final = "segments.parquet"
_METRICS: Final = "metrics.parquet"
_ALL_CALLS: Final = "calls.parquet"
_DAILY_STATE: Final = "_calls.json"
_DAY_OF_CALLS: Final = re.compile(r"calls/\d{4}-\d\d-\d\d\.parquet")


class ExportedFlag(msgspec.Struct, frozen=True):
    """The files of one flag."""

    flag_key: str
    directory: str
    rows: dict[str, int]
    """The number of rows in each table."""
    written: list[str]
    """The files that this export has written, relative to `directory`."""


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
            self.storage: Storage = open_location(self.place)
        except SettingsError as error:
            # The storage's errors name the lake's setting, but this location comes from `--to`.
            raise SettingsError(str(error).replace("EVIDENCE_LAKE=", "--to ")) from None


@dataclass
class _Results:
    """A flag's results from one snapshot."""

    rows: dict[str, int] = field(default_factory=dict)
    new_files: dict[str, Path] = field(default_factory=dict)
    """The temporary files to publish, by name. `metrics.parquet` is last, so it shows that the others are new too."""
    calls: ExportedCalls = field(default_factory=ExportedCalls)
    call_files: Sequence[str] = ()
    """The names of all files of calls, new or not."""

    @property
    def names(self) -> set[str]:
        return {*self.new_files, *self.call_files}

    def add_table(self, file: Path) -> None:
        """Add a temporary file that has a whole table, and the name under which it is published."""
        self.rows[file.stem] = pq.read_metadata(file).num_rows
        self.new_files[file.name] = file


@dataclass
class FlagExport:
    """Exports one flag, any number of times. It remembers what it has written, and writes only what has changed."""

    lake: str
    flag_key: str
    destination: ExportDestination
    layout: CallsLayout | None = None
    """None keeps daily files if the flag's folder has any, and otherwise means one file."""
    open_engine: OpenEngine = LocalEngine
    _seen: ReadoutInputs | None = field(default=None, init=False)
    _last: _Results | None = field(default=None, init=False)

    def run(self, now: datetime, progress: Progress = no_progress) -> ExportedFlag:
        """Bring the flag's files up to date, and return where they are and their row counts.

        All files are computed first, from one snapshot of the lake. Then each file is replaced atomically.
        """
        at = to_microseconds(now)
        inputs = ReadoutInputs(at, fingerprint=read_fingerprint(self.lake, self.flag_key, at))
        existing = self._list_files()
        is_lake_unchanged = choose_refresh(self._seen, inputs) == "use"
        if self._last and is_lake_unchanged and existing == self._last.names:
            return self._describe(self._last, written=[])

        has_daily_files = any(map(_DAY_OF_CALLS.fullmatch, existing))
        layout = self.layout or ("daily" if has_daily_files else "file")
        with tempfile.TemporaryDirectory(prefix="results-", dir=process_directory()) as scratch:
            results = read_experiment(
                self.lake,
                self.flag_key,
                lambda reader, history: self._compute(reader, history, now, layout, existing, Path(scratch)),
                open_engine=self.open_engine,
                progress=progress,
            )
            self._last = None  # after a failure halfway, the next export writes everything
            self._publish(results, obsolete=existing - results.names)
        self._last = results
        self._seen = inputs
        return self._describe(results, written=[*results.new_files])

    def _list_files(self) -> set[str]:
        """Return the files in the flag's folder that an export has written."""
        folder = _folder_of(self.flag_key)
        names = [name.removeprefix(f"{folder}/") for name in self.destination.storage.list(folder)]
        fixed_names = {_UNITS, _SEGMENTS, _METRICS, _ALL_CALLS, _DAILY_STATE}
        return {name for name in names if name in fixed_names or _DAY_OF_CALLS.fullmatch(name)}

    def _compute(  # noqa: PLR0913, PLR0917 - the lake's state, and that of the destination
        self,
        reader: SnapshotReader,
        history: ExperimentHistory,
        now: datetime,
        layout: CallsLayout,
        existing: set[str],
        scratch: Path,
    ) -> _Results:
        """Write the results to temporary files, except the files of calls that exist and are unchanged."""
        with translate_temporary_file_errors():
            directory = Path(tempfile.mkdtemp(dir=scratch))  # a compaction may cause a second attempt
        _write_readout(reader, history, now, directory)
        results = _Results()
        results.add_table(directory / _UNITS)

        if layout != "none":
            compute_calls = partial(update_calls, reader, history.contract, scratch=directory)
            if layout == "daily":
                self._add_daily_calls(results, compute_calls, existing, directory)
            else:
                self._add_all_calls(results, compute_calls, existing, directory)
            results.rows["calls"] = sum(day.rows for day in results.calls.days.values())

        results.add_table(directory / _SEGMENTS)
        results.add_table(directory / _METRICS)
        return results

    def _add_daily_calls(self, results: _Results, compute: _ComputeCalls, existing: set[str], directory: Path) -> None:
        before = self._read_daily_state(existing)
        results.calls, calls = compute(before)
        results.call_files = [*map(_file_of_day, results.calls.days), _DAILY_STATE]
        if calls is None:
            return

        for day in results.calls.changed_days(before):
            file = directory / f"{day}.parquet"
            calls.write([day], file)
            results.new_files[_file_of_day(day)] = file

    def _add_all_calls(self, results: _Results, compute: _ComputeCalls, existing: set[str], directory: Path) -> None:
        results.calls, calls = compute(ExportedCalls())
        results.call_files = [_ALL_CALLS]

        is_unchanged = self._last and _ALL_CALLS in existing and results.calls.has_same_content(self._last.calls)
        if calls and not is_unchanged:
            file = directory / _ALL_CALLS
            calls.write(calls.days, file)
            results.new_files[_ALL_CALLS] = file

    def _read_daily_state(self, existing: set[str]) -> ExportedCalls:
        """Return what the last export has written and still exists; nothing if that is unknown."""
        try:
            content = self.destination.storage.read(f"{_folder_of(self.flag_key)}/{_DAILY_STATE}")
            state = msgspec.json.decode(content, type=ExportedCalls)
        except (FileNotFoundError, ValueError):
            return ExportedCalls()

        deleted_days = [day for day in state.days if _file_of_day(day) not in existing]
        return state.without(deleted_days)

    def _publish(self, results: _Results, obsolete: set[str]) -> None:
        """Upload the new files. Delete earlier files of calls, since they may have forgotten units or expired days."""
        folder = _folder_of(self.flag_key)
        state = f"{folder}/{_DAILY_STATE}"
        self.destination.storage.delete(state)  # it would be wrong after a failure halfway
        for name, file in results.new_files.items():
            if name == _METRICS:  # it comes last, and shows readers that the export is complete
                self.destination.storage.delete(*(f"{folder}/{old_name}" for old_name in sorted(obsolete)))
            self.destination.storage.replace(f"{folder}/{name}", file)
        if _DAILY_STATE in results.call_files:
            self.destination.storage.replace(state, msgspec.json.encode(results.calls))

    def _describe(self, results: _Results, written: list[str]) -> ExportedFlag:
        directory = f"{self.destination.as_given}/{_folder_of(self.flag_key)}"
        return ExportedFlag(self.flag_key, directory, results.rows, written)


def _write_readout(reader: SnapshotReader, history: ExperimentHistory, now: datetime, directory: Path) -> None:
    """Write the files of units, of segments and of metrics."""
    observed, population = observe_snapshot(reader, history, now, with_ids=True)
    units = comparison_rows(population) if population else read_comparison_rows(reader, history)
    result = readout(observed)
    reader.progress("Exporting units", None)
    with translate_temporary_file_errors():
        with pq.ParquetWriter(directory / _UNITS, comparison_schema(history.contracts), compression="zstd") as file:
            for batch in units:
                file.write_batch(batch)
        pq.write_table(segments_table(result), directory / _SEGMENTS, compression="zstd")
        pq.write_table(metrics_table(result), directory / _METRICS, compression="zstd")


def _file_of_day(day: date) -> str:
    return f"calls/{day}.parquet"


def _resolve_location(place: str) -> str:
    """Return a bucket's normalized URL, or a directory's absolute path."""
    return location_of(place) if is_bucket(place) else str(Path(place).expanduser().resolve())


def _folder_of(flag_key: str) -> str:
    """Escape a flag key, which may contain `/` or be `..`, as the name of one folder that is not hidden."""
    name = quote(flag_key, safe="")
    return f"%2E{name[1:]}" if name.startswith(".") else name
