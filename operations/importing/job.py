"""Runs an import: reads all files first, so that one that is refused leaves nothing half imported."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import duckdb

from contracts.errors import SettingsError, UnreadableTable
from contracts.flags import Contract, ContractBook
from contracts.limits import MESSAGE_LENGTH
from contracts.text import shortened
from operations.importing.columns import ColumnRole, find_layout, snake_case
from operations.importing.destinations import LocalLake, Topics
from operations.importing.json_lines import EventReader, is_json_lines
from operations.importing.spool import EventBatch, Spool
from operations.importing.starter import Choices, Profile, save, starter_contract
from operations.importing.tables import TableImport, outcome_metrics, profile_tables
from pipeline.flag_directory import contracts_at
from pipeline.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.files.delimited import BadRow
from sinks.files.listing import DataFile, find_files
from sinks.files.sheets import read_sheets, scratch_database
from sinks.storage import open_storage

_MEMORY: Final = "300MB"  # of the scratch database


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """The options of the command."""

    paths: Sequence[str]
    local: bool = False
    flag_key: str | None = None
    columns: Mapping[ColumnRole, str] = field(default_factory=dict)
    choices: Choices = field(default_factory=Choices)


@dataclass(slots=True)
class ImportResult:
    """What an import did."""

    flags: list[str] = field(default_factory=list)
    events: int = 0
    known_events: int = 0
    """Skipped, because the local lake has them."""
    bad_rows: list[BadRow] = field(default_factory=list)


class Import:
    """One run of the command. `note` gets each assumption, and `progress` the events done and their total."""

    def __init__(
        self,
        settings: Settings,
        request: ImportRequest,
        note: Callable[[str], None],
        progress: Callable[[int, int], None],
    ) -> None:
        self._settings = settings
        self._request = request
        self._note = note
        self._progress = progress
        self._book = contracts_at(settings.flags, may_be_empty=True) if settings.flags.exists() else ContractBook()
        self._starters: list[Contract] = []
        self._bad_rows: dict[tuple[str, int], BadRow] = {}
        self._result = ImportResult()

    def run(self) -> ImportResult:
        files = [*dict.fromkeys(file for path in self._request.paths for file in find_files(path))]
        destination = LocalLake(self._settings) if self._request.local else Topics(self._settings)
        events = [*filter(is_json_lines, files)]
        tables = [file for file in files if file not in events]

        with scratch_database() as connection:
            connection.execute(f"SET memory_limit = '{_MEMORY}'; SET threads = 2")
            spool = Spool(connection)
            self._read_events(events, spool)
            if tables:
                self._read_tables(tables, connection, spool)
            if spool.count():
                self._deliver(spool, destination, on_drained=connection.close)
            elif not self._bad_rows:
                raise UnreadableTable(f"{files[0].name} has no rows to import")

        self._result.bad_rows = sorted(self._bad_rows.values())
        return self._result

    def _read_events(self, files: Sequence[DataFile], spool: Spool) -> None:
        reader = EventReader(spool, self._book, self._reject)
        for file in files:
            self._note(f"Reading events from {file.name}")
            reader.read(file)
        for flag_key, profile in reader.profiles().items():
            if flag_key not in self._book.flags and len(profile.variations) > 1:  # a misspelt key gets no file
                profile.span = spool.longest_span()
                self._add_starter(flag_key, profile)
            if flag_key in self._book.flags:
                self._result.flags.append(flag_key)

    def _read_tables(self, files: Sequence[DataFile], connection: duckdb.DuckDBPyConnection, spool: Spool) -> None:
        columns = self._request.columns
        choices = self._request.choices
        flag_key = self._request.flag_key or self._default_flag(files[0])
        contract = self._book.flags.get(flag_key)
        metrics = [*choices.metrics]
        if contract is not None:
            metrics += [metric.field or metric.name for metric in outcome_metrics(contract)]
            if choices.control or choices.metrics:
                self._note(f"{contract.file} defines the control and the metrics; edit it to change them")

        titles = [*columns.values(), *choices.metrics, *choices.attributes]
        sheets = read_sheets(connection, files, titles, keep_others=True, reject=self._reject)
        layouts = [find_layout(sheet, columns, metrics) for sheet in sheets if sheet.select("line", "LIMIT 1")]
        if not layouts:
            return
        contract = contract or self._add_starter(flag_key, profile_tables(layouts))
        if flag_key not in self._result.flags:
            self._result.flags.append(flag_key)

        for layout in layouts:
            table = TableImport(layout, contract, choices.attributes)
            self._note("\n".join(table.describe()))
            table.spool(spool, self._reject)

    def _default_flag(self, file: DataFile) -> str:
        from_name = snake_case(Path(file.name).name.partition(".")[0]) or "imported"
        keys = sorted(self._book.flags)
        if not keys or from_name in keys:
            return from_name
        if len(keys) > 1:
            listed = shortened(", ".join(keys), MESSAGE_LENGTH)
            raise SettingsError(f"there are several flags ({listed}); name one, or a new one, with --flag")
        return keys[0]

    def _add_starter(self, flag_key: str, profile: Profile) -> Contract:
        releases = ContractStore(open_storage(self._settings.lake)).releases()
        if not self._request.local and any(release.flag_key == flag_key for release in releases):
            raise SettingsError(
                f"workers already have a file for the flag {flag_key}; set EVIDENCE_FLAGS to its folder"
            )
        contract = starter_contract(flag_key, profile, self._request.choices, self._settings.flags)
        self._book = ContractBook([*self._book, contract])
        self._starters.append(contract)
        return contract

    def _deliver(self, spool: Spool, destination: LocalLake | Topics, on_drained: Callable[[], None]) -> None:
        if not self._book:
            raise SettingsError("the events do not expose two variations of a flag; add its exposures, or a flag file")
        for contract in self._starters:
            self._note(save(contract))

        spooled = spool.count()
        destination.drop_known(spool)
        total = spool.count()
        self._result.known_events = spooled - total

        def batches() -> Iterator[EventBatch]:
            done = 0
            for batch in spool.batches(self._reject):
                yield batch
                done += len(batch.rows)
                self._progress(done, total)
            on_drained()  # frees memory for the join

        self._result.events = destination.write(batches(), self._book)

    def _reject(self, row: BadRow) -> None:
        self._bad_rows.setdefault((row.file, row.line), row._replace(reason=shortened(row.reason, MESSAGE_LENGTH)))
