"""Limits on the size and nesting of input. `docs/files.md` lists them, and a test compares the two."""

from typing import Final

NAME_LENGTH: Final = 256
UNIT_ID_LENGTH: Final = 1024
RECORD_DEPTH: Final = 200  # set by pydantic's JSON parser

FLAG_FILE_BYTES: Final = 256 * 1024  # a hundred times a usual flag file, and still parsed within seconds
FLAG_FILE_DEPTH: Final = 32  # a flag file needs six levels
FLAG_FILE_VALUES: Final = 100_000  # including those that aliases repeat

LINE_LENGTH: Final = 2 * 1024 * 1024  # characters in a line or a quoted cell of a text file
TABLE_COLUMNS: Final = 16_384  # as in Excel
HEADER_LINES: Final = 100  # the header of a CSV file is among its first lines

QUOTED_LENGTH: Final = 80  # characters of a value that an error message repeats
MESSAGE_LENGTH: Final = 300  # characters of a list, a field's path or a library's message in an error
