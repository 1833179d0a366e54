"""Searches all files of a lake for a pattern."""

import re
from io import BytesIO
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from sinks.storage import Storage

_DIRECTORIES: Final = (
    "archives",
    "contracts",
    "manifests",
    "releases",
    "segments",
    "signals",
    "staging",
    "tables",
    "replays",
    "forgotten",
    "forgetting",
    "generations",
)


def files_with(storage: Storage, pattern: str) -> list[str]:
    """Return the files that match the pattern anywhere, also in compressed columns."""
    names = storage.list(*_DIRECTORIES)
    return [name for name in names if re.search(pattern.encode(), _plain(name, storage.read(name)))]


def _plain(name: str, data: bytes) -> bytes:
    if not name.endswith((".parquet", ".arrow")):
        return data
    table = pq.read_table(BytesIO(data)) if name.endswith(".parquet") else pa.ipc.open_file(data).read_all()
    plain = pa.BufferOutputStream()
    with pa.ipc.new_file(plain, table.schema) as file:
        file.write_table(table)
    return data + plain.getvalue().to_pybytes()
