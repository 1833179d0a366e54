"""Searches all files of a lake for a pattern."""

import re
import zlib
from io import BytesIO

import pyarrow as pa
import pyarrow.parquet as pq

from sinks.folders import Folder
from sinks.storage import Storage

ARROW_MAGIC = b"ARROW1"  # begins and ends each file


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
    table = _with_dictionaries(data) if is_parquet else pa.ipc.open_file(data).read_all()
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_stream(buffer, table.schema) as stream:
        stream.write_table(table)
    decoded = buffer.getvalue().to_pybytes()
    if is_parquet:
        return data + decoded  # its statistics have values too
    # Arrow's stored bytes have halves of longer IDs, as LZ4 cuts them. A sorted segment begins with its index file.
    index, has_index, _ = data.partition(2 * ARROW_MAGIC)
    return decoded + (plain(name, index + ARROW_MAGIC) if has_index else b"")


def _with_dictionaries(data: bytes) -> pa.Table:
    """Read a Parquet file with its dictionaries as they are stored, so also with their unused entries."""
    stored = pq.ParquetFile(BytesIO(data))
    texts = [column.path for column in stored.schema if column.physical_type == "BYTE_ARRAY"]
    coded = pq.ParquetFile(BytesIO(data), read_dictionary=texts)
    groups = [coded.read_row_group(number) for number in range(coded.num_row_groups)]
    return pa.concat_tables(groups) if groups else stored.read()
