"""Chooses a flag for tables that name no flag. An existing flag is chosen only if the data clearly belongs to it."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pyarrow as pa

from contracts.errors import SettingsError, UnreadableTable
from contracts.flag_files.generated import is_starter
from contracts.flags import Contract, ContractBook
from contracts.text.one_line import shorten
from contracts.wire.column_names import snake_case
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from operations.importing.choices import ImportChoices
from operations.importing.destinations import LocalLake
from operations.importing.earlier_imports import choices_of
from operations.importing.plan import interpret_tables
from operations.importing.tables import TableImport
from sinks.imports import ImportRecord
from sinks.storage.paths import exists
from unit_metrics.files.sheets import DataSheet

_SAMPLE_ROWS: Final = 10_000  # rows that are looked for in the lake


@dataclass(frozen=True, slots=True)
class FlagChooser:
    """Chooses among the existing flags, or names a new flag."""

    book: ContractBook
    directory: Path
    lake: LocalLake | None
    same_content: Sequence[ImportRecord]
    """Earlier imports of files with the same content."""

    def file_of(self, flag_key: str) -> Path:
        """Return the path of a flag's existing file, or else the path at which to generate its file."""
        if flag_key in self.book.flags:
            return Path(self.book.flags[flag_key].file)
        file = self.directory / f"{snake_case(flag_key) or 'flag'}.yaml"
        if exists(file):
            raise SettingsError(f"{file} is another flag's file; choose a different --flag")
        return file

    def for_tables(self, sheets: Sequence[DataSheet], choices: ImportChoices, started: Sequence[Contract]) -> str:
        """Return the flag key for tables that name no flag. `started` are this import's new flags.

        In this order, it is the flag of an earlier import of the same content, the flag named like the file, the one
        flag that the data belongs to, or a new key from the file's name. Raises SettingsError if the data fits several
        flags.
        """
        for record in reversed(self.same_content):
            # With another --where, the same file holds another test.
            if record.flags and choices_of(record).where == choices.where:
                return record.flags[-1]  # the flag of an import's tables is listed last
        name = Path(sheets[0].name).name.partition(".")[0]
        filters = [f"not {value}" if column.endswith("!") else value for column, value in choices.where]
        derived_key = snake_case(" ".join([name, *filters])) or "imported"
        if derived_key in self.book.flags:
            return derived_key

        keys = sorted(
            contract.flag_key for contract in (*self.book, *started) if self._belongs(sheets, contract, choices)
        )
        if len({*keys}) > 1:
            listed = shorten(", ".join(keys), MAX_MESSAGE_LENGTH)
            raise SettingsError(f"the data fits several flags ({listed}); name one of them, or a new flag, with --flag")
        return keys[0] if keys else derived_key

    def _belongs(self, sheets: Sequence[DataSheet], contract: Contract, choices: ImportChoices) -> bool:
        """Return whether the tables clearly hold data of this flag.

        Most of their rows must have the flag's variations. A generated flag also needs rows that the lake already has,
        and a flag file by the user needs a column for one of its metrics, if the tables have numbers.
        """
        try:
            tables = interpret_tables(sheets, contract, choices)
        except UnreadableTable:
            return False
        # Tables without a variation column hold either outcomes of already exposed units, or one variation per file.
        if not any(table.has_exposures for table in tables):
            if not all({"unit", "time"} <= table.layout.roles.keys() for table in tables):
                return False
            return len(tables) == 1 or (not is_starter(contract) and bool(tables[0].metric_columns))

        matching_rows = all_rows = 0
        for table in tables:
            counts = table.layout.variation_counts(_SAMPLE_ROWS)
            matching_rows += sum(count for name, count in counts.items() if name in table.variations)
            all_rows += counts.total()
        do_most_rows_match = 2 * matching_rows > all_rows
        if not do_most_rows_match:
            return False
        if is_starter(contract):  # another test may well have the same columns and variations
            return not choices.where and any(self._repeats_rows(table) for table in tables)
        return any(table.metric_columns or not table.layout.numbers for table in tables)

    def _repeats_rows(self, table: TableImport) -> bool:
        """Return whether the lake has an exposure of the table's flag with the unit and time of a sampled row.

        A table without any of the flag's metrics never counts as a repeat of that flag's rows.
        """
        layout = table.layout
        if self.lake is None or not {"unit", "time"} <= layout.roles.keys() or not table.metric_columns:
            return False
        columns = f"{layout.value('unit')} AS unit_id, epoch_us({layout.value('time')}) AS time"
        moments = pa.Table.from_batches(layout.sheet.batches(columns, f"ORDER BY hash(unit_id) LIMIT {_SAMPLE_ROWS}"))
        return table.contract.flag_key in self.lake.flags_with_exposures(moments)
