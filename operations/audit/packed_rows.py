"""Stores the rows of one unit compactly. A unit such as `anonymous` may have hundreds of thousands of rows."""

from collections.abc import Iterator
from typing import Final

from msgspec import msgpack

from operations.audit.rows import TableRow

_encode: Final = msgpack.Encoder().encode
_decode: Final = msgpack.Decoder().decode


class PackedRows:
    """A list of rows with the same columns. Stores each row as bytes, and decodes it whenever it is read."""

    def __init__(self) -> None:
        self._columns: tuple[str, ...] = ()
        self._rows: list[bytes] = []

    def append(self, row: TableRow) -> None:
        """Add a row. The first row sets the columns, and later rows must have them in the same order."""
        self._columns = self._columns or tuple(row)
        # The encoder allocates more memory than it needs, so store a copy of the exact size.
        self._rows.append(bytes(memoryview(_encode([*row.values()]))))

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> TableRow:
        return dict(zip(self._columns, _decode(self._rows[index]), strict=True))

    def __iter__(self) -> Iterator[TableRow]:
        return map(self.__getitem__, range(len(self)))


RowList = list[TableRow] | PackedRows
