"""Streams the result of a DuckDB query, and raises the same errors as a query that is fetched at once.

Arrow's stream interface passes on only the text of an error, as an `OSError`. Whether a query fails before or during
its stream depends on the timing of DuckDB's threads. So all code uses `stream_batches`, and catches `duckdb.Error`.
"""

from collections.abc import Iterator
from typing import Final

import duckdb
import pyarrow as pa

_ERROR_CLASSES: Final = {
    name.removesuffix("Exception").lower(): getattr(duckdb, name) for name in dir(duckdb) if name.endswith("Exception")
}


def stream_batches(relation: duckdb.DuckDBPyRelation, batch_rows: int) -> pa.RecordBatchReader:
    """Start the query, and return a reader of its rows."""
    reader = relation.to_arrow_reader(batch_rows)

    def batches() -> Iterator[pa.RecordBatch]:
        try:
            yield from reader
        except OSError as error:
            raise _restore_error(str(error)) from None

    return pa.RecordBatchReader.from_batches(reader.schema, batches())


def _restore_error(message: str) -> duckdb.Error:
    """Return the error that a message names: an `OutOfMemoryException` for "Out of Memory Error: …"."""
    kind = message.partition(" Error: ")[0].replace(" ", "").lower()
    return _ERROR_CLASSES.get(kind, duckdb.Error)(message)
