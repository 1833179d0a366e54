"""When the first fact of each contract version began, in µs. These times number a flag's epochs.

Manifests record them, so that no query reads all facts for them. Manifests before format 7 do not.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from sinks.committing.manifest import FileRef
from sinks.storage import Storage, parallel_map

_COLUMNS: Final = pa.schema({"contract_version": pa.string(), "window_start": pa.int64()})


def first_windows_of(facts: pa.Table) -> dict[str, int]:
    """Return the earliest start of these facts, by contract version."""
    starts = facts.select(_COLUMNS.names).cast(_COLUMNS)
    earliest = starts.group_by("contract_version", use_threads=False).aggregate([("window_start", "min")]).to_pydict()
    return dict(zip(earliest["contract_version"], earliest["window_start_min"], strict=True))


def merge_first_windows(parts: Iterable[Mapping[str, int] | None]) -> dict[str, int] | None:
    """Return the earliest time of each version; None if that of any part is unknown."""
    merged: dict[str, int] = {}
    for part in parts:
        if part is None:
            return None
        merged |= {version: min(start, merged.get(version, start)) for version, start in part.items()}
    return merged


def read_first_windows(storage: Storage, files: Iterable[FileRef]) -> dict[str, int]:
    """Read the times from the facts in these table files. Raises FileNotFoundError or DamagedFile."""
    facts = [file for file in files if file.table == "facts"]
    return merge_first_windows(parallel_map(partial(_read_file, storage), facts)) or {}


def _read_file(storage: Storage, file: FileRef) -> dict[str, int]:
    stored = file.model_copy(update={"name": file.staged or file.name})
    return first_windows_of(pq.ParquetFile(storage.source(stored)).read(_COLUMNS.names, use_threads=False))
