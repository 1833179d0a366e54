"""Opens the files of an import. Each table becomes a `DataSheet`, and events go straight into the `EventSpool`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import duckdb

from contracts.errors import ContractError
from contracts.flags import ContractBook
from operations.importing.choices import ImportChoices
from operations.importing.events import EventReader, has_events
from operations.importing.spool import EventSpool, SkippedRow
from operations.source_files.fields import read_source_file
from operations.source_files.mapping import SourceMapping
from operations.source_files.record_paths import Fields
from pipeline.flag_files.directory import read_flag_texts
from unit_metrics.files.delimited import BadRow
from unit_metrics.files.json_rows import is_json, read_objects
from unit_metrics.files.listing import DataFile
from unit_metrics.files.session import configure
from unit_metrics.files.sheets import DataSheet, read_sheets


class ImportInputs:
    """The content of all files."""

    def __init__(
        self,
        connection: duckdb.DuckDBPyConnection,
        spool: EventSpool,
        book: ContractBook,
        skip: Callable[[SkippedRow, str | None], None],
        note: Callable[[str], None],
    ) -> None:
        self._connection = connection
        self._events = EventReader(spool, book, skip)
        self._skip = skip
        self._note = note
        self.sheets: list[DataSheet] = []
        """The tables that have rows."""
        self.profiles = self._events.profiles()
        """A summary of each flag's events."""

    def read(self, files: Sequence[DataFile], choices: ImportChoices, digests: Sequence[str]) -> None:
        """Read the files. `digests` has the SHA-256 of each file, which makes the IDs of mapped events unique."""
        if choices.source is not None:
            mapping = _load_mapping(choices.source)
            for file, digest in zip(files, digests, strict=True):
                self._note(f"Reading {file.name} with a source file")
                self._events.map(file.name, self._records(file), mapping, digest[:16])
        else:
            events = [*filter(has_events, files)]
            for file in events:
                self._note(f"Reading events from {file.name}")
                self._events.read(file)
            self.sheets = self._read_sheets([file for file in files if file not in events], choices.required_columns())
        self.profiles = self._events.profiles()

    def _read_sheets(self, files: Sequence[DataFile], titles: Sequence[str]) -> list[DataSheet]:
        """Load the files as tables that must have the columns `titles`, and return those that have rows."""
        sheets = read_sheets(self._connection, files, titles, keep_others=True, reject=self._reject)
        return [sheet for sheet in sheets if sheet.select("line", "LIMIT 1")]

    def _records(self, file: DataFile) -> Iterator[tuple[int, Fields]]:
        """Yield the line number and the fields of each row of a file. A table's cells are text."""
        if is_json(file):
            yield from ((row.line, row.fields) for row in read_objects(file, self._reject))
            return
        for sheet in self._read_sheets([file], ()):
            cells = [f"{column.text} AS text_{column.cell}" for column in sheet.columns]
            # Read with a separate cursor, because events are inserted through the main connection at the same time.
            with closing(self._connection.cursor()) as reader:
                configure(reader)
                for row in replace(sheet, connection=reader).records(", ".join(["line", *cells])):
                    yield row["line"], {column.title: row[f"text_{column.cell}"] for column in sheet.columns}

    def _reject(self, row: BadRow) -> None:
        self._skip(SkippedRow(row), None)


def _load_mapping(path: str) -> SourceMapping:
    """Read a source file, which needs no topic here."""
    file, text = next(iter(read_flag_texts([Path(path)]).items()))
    if isinstance(text, ContractError):
        raise text
    # The format requires a topic, so add a placeholder if the file names none.
    has_topic = any(line.startswith("topic:") for line in text.splitlines())
    source, errors = read_source_file(text if has_topic else f"{text}\ntopic: none", file)
    if source is None:
        raise errors[0]
    return SourceMapping(source.events)
