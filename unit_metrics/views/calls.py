"""The calls of a flag: each exposure, with the model that ran and the values of its outcomes."""
# ruff: noqa: S608 - `quote_identifier` and `literal` escape users' text

import glob
import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import date, timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock
from typing import Final, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import DAY, Instant
from contracts.flags import Contract, Route
from contracts.wire.markers import MARKER_PREFIX
from sinks.formats.arrays import DictionaryColumn
from sinks.sql_text import literal, quote_identifier
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from sinks.time_selection import TimeSelection
from unit_metrics.entries.chunks import CALLS_PER_CHUNK
from unit_metrics.files.session import configure_for_entries, limit_memory, open_database
from unit_metrics.history.calendar import look_back
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents
from unit_metrics.kernel.requests import Ending
from unit_metrics.kernel.spans import ALL_TIME
from unit_metrics.lake.flag_views import metric_columns
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import render
from unit_metrics.tasks.progress import report_each
from unit_metrics.tasks.reader import ROWS_PER_SQL_PART, SnapshotReader

OutcomeValue = tuple[str, str]
"""The name of an outcome, and one of its fields."""

ROWS_PER_PASS: Final = 2_000_000
"""A larger partition is read several times, each time for a share of its units."""

_ONE_PART: Final = Lock()
_SORT_MB: Final = 500
FIRST_DAY: Final = date(1970, 1, 1)
_DAY: Final = f"epoch_us(called_at) // {DAY}"

_COLUMNS: Final = {
    "experiment_key": "experiment_key",
    "unit_id": "unit_id",
    "variation": "variation",
    "called_at": "event_time",
    "model_route": "model_route",
    "prompt_version": "prompt_version",
    "retrieval_profile": "retrieval_profile",
    "fallback_used": "fallback_used IS TRUE",
    "failed": "failed IS TRUE",
    "cancelled": "cancelled IS TRUE",
    "trace_id": "trace_id",
    "attributes": "map_from_entries(attributes)",
    "outcomes": "coalesce(outcomes, 0)",
    "settings": "settings",
}
_REQUEST_COLUMNS: Final = (
    "request_ending",
    "request_attempts",
    "request_fallback",
    "request_latency_ms",
    "request_cost",
)
_LAST_COLUMNS: Final = (*_REQUEST_COLUMNS, "user_request_id")
"""The columns after those of the outcomes' fields."""

_EVENTS_OF_SLICE: Final = f"""
    SELECT call, {", ".join(map(quote_identifier, CALL_COLUMNS - {"checksum"}))},
        coalesce(checksum, (copy >> 33)::INTEGER) AS checksum  -- the lake formats 1 and 2 had none
    FROM (SELECT rowid AS call, * FROM flag_exposures UNION ALL BY NAME SELECT rowid AS call, * FROM flag_outcomes)
    WHERE copy IS NOT NULL AND hash(unit_id) % $slices = $slice
"""


_EARLIEST_CALLS: Final = """
    SELECT epoch_us(outcomes.event_time) // $day, epoch_us(min(exposures.event_time)) // $day
    FROM call_of_outcome
    JOIN flag_outcomes AS outcomes ON outcome = outcomes.rowid
    JOIN flag_exposures AS exposures ON call = exposures.rowid
    WHERE epoch_us(outcomes.event_time) >= $since
    GROUP BY 1
"""


class _Pass(NamedTuple):
    """Selects one of several equal shares of the units."""

    number: int
    of: int


class DayOfCalls(NamedTuple):
    """The calls of one day."""

    rows: int = 0
    digest: int = 0
    """The sum of the hashes of the calls and their outcomes, modulo 2**64."""


class PartCalls(NamedTuple):
    """The calls in one part of a snapshot, as the contents of Parquet files. `CallFiles` names their columns."""

    values: Sequence[OutcomeValue]
    no_rows: bytes
    """A file that has only the columns."""
    days: Mapping[date, bytes]
    totals: Mapping[date, DayOfCalls]
    earliest_calls: Mapping[date, date]


class CallFiles:
    """The calls of a flag, in temporary files by UTC day. A task computes the calls of each part of the snapshot."""

    def __init__(
        self,
        reader: SnapshotReader,
        contract: Contract,
        directory: Path,
        since: date = FIRST_DAY,
        values: Iterable[OutcomeValue] = (),
    ) -> None:
        """Compute the calls from a day on, and keep them in an empty directory. `values` get a column in any case."""
        self.since = since
        self.values = [*values]
        self.days: dict[date, DayOfCalls] = {}
        self.earliest_calls: dict[date, date] = {}
        """For each day with outcomes, the day of the earliest call that one of them belongs to."""
        self._schemas = [_store(_encode_columns(self.values), directory / "values.parquet")]
        self._files = defaultdict[date, list[str]](list)

        start = (since - FIRST_DAY).days * DAY
        selection = TimeSelection([(start - look_back(contract), ALL_TIME.until)], with_later_versions=True)
        with reader.reopen(selection, ROWS_PER_SQL_PART) as selected:
            self.has_row_versions = selected.has_row_versions()
            whole_units = selected.undivided if self.has_row_versions else selected
            passes = max(part.snapshot.rows for part in whole_units.parts) // ROWS_PER_PASS + 1
            readers = [partial(_read_part_in_turn, contract, start, _Pass(number, passes)) for number in range(passes)]
            parts = chain.from_iterable(map(whole_units.stream, readers))
            count = passes * len(whole_units.parts)
            for number, part in enumerate(report_each(parts, count, reader.progress, "Exporting calls")):
                self._add(part, directory / str(number))

        of_metrics = {(metric.event, metric.field or "") for metric in contract.outcome_metrics}
        self._columns = _value_columns(self.values, of_metrics)

    def _add(self, part: PartCalls, prefix: Path) -> None:
        self.values = sorted({*self.values, *part.values}, key=lambda value: value[::-1])
        self._schemas.append(_store(part.no_rows, Path(f"{prefix}.parquet")))
        for day, content in part.days.items():
            self._files[day].append(_store(content, Path(f"{prefix}-{day}.parquet")))

        for day, added in part.totals.items():
            known = self.days.get(day, DayOfCalls())
            self.days[day] = DayOfCalls(known.rows + added.rows, (known.digest + added.digest) % 2**64)
        for day, first in part.earliest_calls.items():
            self.earliest_calls[day] = min(first, self.earliest_calls.get(day, first))

    def write(self, days: Iterable[date], file: Path) -> None:
        """Write the calls of some days as one Parquet file, oldest first. All such files have the same columns."""
        if len(runs := [*self._group_days(days)]) == 1:
            self._write_sorted(runs[0], file)
            return

        with translate_temporary_file_errors(), TemporaryDirectory(dir=process_directory()) as directory:
            pieces = [Path(directory, f"{number}.parquet") for number in range(len(runs))]
            for run, piece in zip(runs, pieces, strict=True):
                self._write_sorted(run, piece)
            with closing(open_database()) as connection:
                connection.execute("SET threads = 1")  # further threads would buffer rows to keep their order
                rows = connection.read_parquet([glob.escape(str(piece)) for piece in pieces], hive_partitioning=False)
                rows.write_parquet(str(file), compression="zstd")

    def _group_days(self, days: Iterable[date]) -> Iterator[list[date]]:
        """Yield consecutive days whose calls can be sorted together in little memory; always at least one list."""
        run: list[date] = []
        rows = 0
        for day in sorted(days):
            if run and rows + self.days[day].rows > ROWS_PER_SQL_PART:
                yield run
                run, rows = [], 0
            run.append(day)
            rows += self.days[day].rows
        yield run

    def _write_sorted(self, days: Iterable[date], file: Path) -> None:
        files = [*self._schemas, *(name for day in days for name in self._files[day])]
        values = [f"{_part_column(value)} AS {quote_identifier(name)}" for value, name in self._columns.items()]
        field_names = {name.lower() for name in self._columns.values()}  # users' queries already rely on these
        requests = [f"{name} AS evidence_{name}" if name in field_names else name for name in _LAST_COLUMNS]
        with closing(open_database()) as connection:
            limit_memory(connection, _SORT_MB)
            rows = connection.read_parquet([*map(glob.escape, files)], union_by_name=True, hive_partitioning=False)
            rows = rows.project(", ".join([*_COLUMNS, *values, *requests])).order("called_at, unit_id")
            rows.write_parquet(str(file), compression="zstd")


def _read_part_in_turn(contract: Contract, since: Instant, units: _Pass, records: LakeRecords) -> PartCalls:
    """Read one part at a time in each process, with all cores. Memory then does not grow with the number of cores."""
    with _ONE_PART:
        records.connection.execute("RESET threads")
        configure_for_entries(records.connection, connections=1)
        return _read_part(contract, since, units, records)


def _read_part(contract: Contract, since: Instant, units: _Pass, records: LakeRecords) -> PartCalls:
    """Return a row for each call of the flag from a time on. Creates temporary tables in the connection."""
    connection = records.connection
    events = sorted({metric.event for metric in contract.outcome_metrics if metric.unit is None})
    connection.execute(
        render(
            "views/calls.sql",
            flag_key=contract.flag_key,
            window_us=contract.window.maximum,
            metric_events=events,
            units=units,
            outcomes_since=since - DAY,
        )
    )
    earliest_calls = connection.execute(_EARLIEST_CALLS, {"day": DAY, "since": since}).fetchall()
    # Earlier calls were read only to find their outcomes. A request may have begun on the day before.
    connection.execute("DELETE FROM flag_exposures WHERE epoch_us(event_time) < ?", [since - DAY])
    _create_requests(connection, contract)
    values = connection.sql('SELECT DISTINCT event, unnest("values").key FROM call_outcomes').fetchall()
    values = [(event, field) for event, field in values if not field.startswith(MARKER_PREFIX)]

    totals = ["count(*) AS outcomes", 'sum(hash(event, "values")) AS outcomes_hash']
    for event, field in values:
        total = f'sum(source.value_of("values", {literal(field)})) FILTER (event = {literal(event)})'
        totals.append(f"{total} AS {_part_column((event, field))}")
    selected = [*(f"{expression} AS {name}" for name, expression in _COLUMNS.items()), *map(_part_column, values)]

    # The hash is of the outcomes, since the last digit of their sum depends on the order in which they are added.
    # Null attributes become empty when the window closes, and both have the same hash.
    connection.execute(f"""
        CREATE OR REPLACE TEMP TABLE calls AS
        SELECT {", ".join([*selected, *_LAST_COLUMNS])},
            hash({", ".join([*_COLUMNS.values(), *_LAST_COLUMNS])}, attributes IS NULL, outcomes_hash) AS call_hash
        FROM flag_exposures
        LEFT JOIN (SELECT call, {", ".join(totals)} FROM call_outcomes GROUP BY call) ON call = flag_exposures.rowid
        LEFT JOIN requests ON last_attempt = flag_exposures.rowid
        LEFT JOIN (SELECT contract_version, experiment_key FROM source.contracts) USING (contract_version)
        WHERE epoch_us(event_time) >= {since};

        DROP TABLE flag_exposures;
        DROP TABLE flag_outcomes;
        DROP TABLE requests;
    """)
    sums = connection.sql(f"SELECT {_DAY}, count(*), sum(call_hash) FROM calls GROUP BY ALL").fetchall()
    return PartCalls(
        values,
        no_rows=_encode_calls(connection, "false"),
        days={FIRST_DAY + timedelta(day): _encode_calls(connection, f"{_DAY} = {day}") for day, *_ in sums},
        totals={FIRST_DAY + timedelta(day): DayOfCalls(*totals) for day, *totals in sums},
        earliest_calls={FIRST_DAY + timedelta(day): FIRST_DAY + timedelta(first) for day, first in earliest_calls},
    )


def _create_requests(connection: duckdb.DuckDBPyConnection, contract: Contract) -> None:
    """Create the table `requests` from the tables of `calls.sql`, for a slice of the units at a time."""
    calls_by_variation = dict(connection.sql("SELECT variation, count(*) FROM flag_exposures GROUP BY ALL").fetchall())
    with_removed = replace(contract, variations={**dict.fromkeys(calls_by_variation, Route()), **contract.variations})
    slices = sum(calls_by_variation.values()) // CALLS_PER_CHUNK + 1
    for number in range(slices):
        events = connection.sql(_EVENTS_OF_SLICE, params={"slices": slices, "slice": number}).to_arrow_table()
        new_rows = _request_rows(with_removed, events)  # noqa: F841 - the statement names it
        target = "INSERT INTO requests" if number else "CREATE OR REPLACE TEMP TABLE requests AS"
        connection.execute(f"{target} FROM new_rows")


def _request_rows(contract: Contract, events: pa.Table) -> pa.Table:
    calls = CallEvents.of(contract, events)
    calls.unit = DictionaryColumn.encode(events["unit_id"]).codes  # among this many units, some hashes are equal
    requests = calls.requests()
    last_attempts = events["call"].take(requests.last_attempt)

    endings = pa.array([ending.name.lower() for ending in Ending]).take(requests.ending)
    latency, cost = (pa.array(values, mask=np.isnan(values)) for values in (requests.latency, requests.cost))
    columns = [last_attempts, endings, requests.attempts, requests.fallback, latency, cost]
    return pa.table(columns, ["last_attempt", *_REQUEST_COLUMNS])


def _encode_calls(connection: duckdb.DuckDBPyConnection, condition: str) -> bytes:
    """Return the calls that meet a condition, as the content of a Parquet file."""
    with translate_temporary_file_errors(), TemporaryDirectory(dir=process_directory()) as directory:
        file = Path(directory, "calls.parquet")
        calls = connection.sql(f"SELECT * EXCLUDE (call_hash) FROM calls WHERE {condition}")
        calls.write_parquet(str(file), compression="zstd")
        return file.read_bytes()


def _encode_columns(values: Iterable[OutcomeValue]) -> bytes:
    """Return a Parquet file without rows that has the columns of these values."""
    schema = pa.schema({"unit_id": pa.string()} | dict.fromkeys(map(_part_column, values), pa.float64()))
    content = pa.BufferOutputStream()
    pq.write_table(schema.empty_table(), content)
    return bytes(content.getvalue())


def _store(content: bytes, file: Path) -> str:
    with translate_temporary_file_errors():
        file.write_bytes(content)
    return str(file)


def _part_column(value: OutcomeValue) -> str:
    """Return the name that a value's column has in all parts. Its final name depends on the values of other parts."""
    return f"value_{hashlib.sha256(repr(value).encode()).hexdigest()[:16]}"


def _value_columns(values: Iterable[OutcomeValue], of_metrics: Collection[OutcomeValue]) -> dict[OutcomeValue, str]:
    """Name each column after its field.

    If several outcomes have the field, the outcome that a metric reads gets the plain name, and the rest get
    `event.field`.
    """
    by_field = defaultdict[str, list[OutcomeValue]](list)
    for event, field in values:
        by_field[field].append((event, field))

    names: dict[OutcomeValue, str] = {}
    for field, with_field in by_field.items():
        preferred = [value for value in with_field if value in of_metrics] or with_field
        for value in with_field:
            name = field if preferred == [value] else ".".join(value)
            while name in names.values():  # a field may contain a dot
                name += "_"
            names[value] = name

    columns = metric_columns([*names.values()], taken=_COLUMNS)
    return {value: columns[name] for value, name in names.items()}
