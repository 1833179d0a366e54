"""Searches all files of a lake for a pattern."""

import re
import zlib
from io import BytesIO

import pyarrow as pa
import pyarrow.parquet as pq

from sinks.folders import Folder
from sinks.storage import Storage


def files_with(storage: Storage, pattern: str) -> list[str]:
    """Return the files that match the pattern anywhere, also in compressed columns."""
    names = storage.list(*Folder)
    return [name for name in names if re.search(pattern.encode(), plain(name, storage.read(name)))]


def plain(name: str, data: bytes) -> bytes:
    if name.endswith(".zlib"):
        return zlib.decompress(data)
    is_parquet = data.startswith(b"PAR1") and data.endswith(b"PAR1")
    if not (is_parquet or name.endswith(".arrow")):
        return data
    table = pq.read_table(BytesIO(data)) if is_parquet else pa.ipc.open_file(data).read_all()
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_file(buffer, table.schema) as file:
        file.write_table(table)
    # Parquet's statistics have values too. Arrow's stored bytes would only add halves of longer IDs, as LZ4 cuts them.
    return (data if is_parquet else b"") + buffer.getvalue().to_pybytes()
