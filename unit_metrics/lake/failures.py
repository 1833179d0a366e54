"""Explains why a query of the lake has failed."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import duckdb
import pyarrow as pa

from contracts.errors import DamagedFile, EvidenceError, FilesReplaced, StorageUnavailable, as_disk_full_error
from sinks.committing.archives import table_files
from sinks.committing.commit import COMPACTION_MARKER
from sinks.committing.lineage import newest_manifests
from sinks.snapshot import missing_error
from sinks.storage import DAMAGED_FILE_FIX, is_bucket, location_of, open_storage
from sinks.storage.file_cache import cache_of

_LAKE_FILE: Final = re.compile(r"(tables/\w+/dt=[\d-]+|staging/\w+|segments/\w+)/[\w.-]+\.(parquet|arrow)")

_EXCEPTION_LINE: Final = re.compile(r"^(?:\w+\.)*(\w+): (.*)$", re.MULTILINE)
"""The line of a traceback with the class of an exception, and its message."""


def translate_query_error(lake: str | Path, error: duckdb.Error) -> EvidenceError:
    """Return the error as one line: `FilesReplaced`, `DamagedFile`, `StorageUnavailable`, or DuckDB's own message."""
    location = location_of(lake)
    text = " ".join(str(error).replace("^", "").split())

    # If our own code failed while it was reading for DuckDB, the error contains its traceback.
    if "Traceback (most recent call last)" in text and (raised := _EXCEPTION_LINE.findall(str(error))):
        kind, text = raised[-1]
        for error_type in (StorageUnavailable, DamagedFile, FilesReplaced):
            if kind == error_type.__name__:
                return error_type(text)

    file_match = _LAKE_FILE.search(text)
    if file_match and ("No such file" in text or "No files found" in text):
        return missing_error(open_storage(location), [file_match[0]])
    if "No such file" in text or COMPACTION_MARKER in text:
        return FilesReplaced(f"{text}; table files were merged while the query ran, run it again")
    if (file_match and isinstance(error, duckdb.InvalidInputException)) or "TProtocolException" in text:
        return _diagnose_decode_error(location, file_match[0] if file_match else None, text.partition(" LINE 1:")[0])
    return as_disk_full_error(error) or EvidenceError(text)


@contextmanager
def translated_file_errors(location: str, name: str | None = None) -> Iterator[None]:
    """Translate the errors of a block that reads the lake's files without DuckDB. `name` is the file, if known."""
    try:
        yield
    except (OSError, pa.ArrowInvalid) as error:
        file_match = _LAKE_FILE.search(str(error))
        name = name or (file_match[0] if file_match else None)
        if name and isinstance(error, FileNotFoundError):
            raise missing_error(open_storage(location), [name]) from None
        raise _diagnose_decode_error(location, name, " ".join(str(error).split())) from None


def _diagnose_decode_error(location: str, name: str | None, message: str) -> EvidenceError:
    """Return `DamagedFile` only for a file that fails its checksum. DuckDB does not always name the file."""
    storage = open_storage(location)
    files = [file for manifest in newest_manifests(storage) for file in table_files(storage, manifest)]
    if is_bucket(location):
        cache_of(location).evict_pieces()  # so that a restored file is downloaded again
    if name or is_bucket(location):  # a whole bucket is too much to download
        files = [file for file in files if file.name == name]

    for file in files:
        try:
            with suppress(FileNotFoundError):
                storage.source(file)
        except DamagedFile:
            return DamagedFile(f"{location}/{file.name} is damaged; {DAMAGED_FILE_FIX}")
    return EvidenceError(f"{message}; try again, or check all files: evidence verify --lake-only")
