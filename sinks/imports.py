"""The history of `evidence import --local` in a lake: the files, the options, and any unresolved questions."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal
from uuid import uuid4

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile
from sinks.committing.lineage import open_lake
from sinks.folders import Folder
from sinks.storage import Storage

RowMeaning = Literal["corrections", "further"]


class ImportFindings(msgspec.Struct, frozen=True):
    """What keeps an imported test from being decided. Each text is a whole sentence."""

    open_questions: Sequence[str] = ()
    """Questions about the data whose answers the import had to guess. They block verdicts and recommendations."""
    unused_columns: Sequence[str] = ()
    """Columns that differ between the variations but that no metric reads.

    They block the recommendation to roll out.
    """
    commands: Sequence[str] = ()
    """Import commands, one for each possible answer to the first finding."""
    single_look: bool = False
    """Whether the data is analysed only once, which allows a final analysis. Importing more rows later ends this."""
    repeat_command: str = ""
    """The command that repeats the last import, and so stores an edited flag file. It inherits the options."""


class ImportRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One import. Its findings and options may quote a unit ID."""

    flags: Sequence[str]
    files: Mapping[str, str]
    """The SHA-256 of each file, by its absolute path or URL."""
    options: Mapping[str, Any]
    span: tuple[Instant, Instant]
    """The first and last event time."""
    began_lake: bool = False
    """Whether the lake was empty before this import. If so, all events of the lake come from recorded imports."""
    findings: ImportFindings
    matching_rows: RowMeaning | None = None
    """What its user has said of its rows with the unit and time of earlier rows."""


def read_imports(storage: Storage) -> list[ImportRecord]:
    """Return all imports, the oldest first. Raises DamagedFile."""
    records = []
    for name in storage.list(Folder.IMPORTS):
        try:
            records.append(msgspec.json.decode(storage.read(name), type=ImportRecord))
        except ValueError:
            raise DamagedFile(f"{name} is damaged; import the files into a new lake") from None
    return records


def write_import(storage: Storage, record: ImportRecord) -> None:
    open_lake(storage, lambda: uuid4().hex)  # the record precedes the first events, so it may begin the lake
    number = len(storage.list(Folder.IMPORTS))
    while not storage.create_once(f"{Folder.IMPORTS}/{number:06d}.json", msgspec.json.encode(record)):
        number += 1


def import_findings(imports: Iterable[ImportRecord], flag_key: str) -> ImportFindings | None:
    """Return the unresolved findings of a flag's imports; None if the flag was not imported."""
    records = [record for record in imports if flag_key in record.flags]
    # Keeps the newest findings for each set of files.
    parts = {frozenset(record.files.values()): record.findings for record in records}.values()
    if not parts:
        return None

    questions = dict.fromkeys(text for part in parts for text in part.open_questions)
    unused_columns = dict.fromkeys(text for part in parts for text in part.unused_columns)
    commands = dict.fromkeys(text for part in parts for text in part.commands)
    single_look = [part.single_look for part in parts] == [True]
    repeat_command = shlex.join(["evidence", "import", "--local", *records[-1].files, f"--flag={flag_key}"])
    return ImportFindings([*questions], [*unused_columns], [*commands], single_look, repeat_command)
