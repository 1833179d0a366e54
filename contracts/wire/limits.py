"""Limits on the size and nesting of input. `docs/files.md` lists them, and a test compares the two."""

from typing import Final

MAX_NAME_LENGTH: Final = 256
MAX_UNIT_ID_LENGTH: Final = 1024
MAX_LISTED_CALLS: Final = 1000  # about 150 KB of an outcome
MAX_NUMBER: Final = 1e50  # above IDs of 160 bits, and far below the numbers whose squares overflow
MAX_RECORD_DEPTH: Final = 200  # set by pydantic's JSON parser

MAX_FLAG_FILE_BYTES: Final = 256 * 1024  # a hundred times a usual flag file, and still parsed within seconds
MAX_FLAG_FILE_DEPTH: Final = 32  # a flag file needs six levels
MAX_FLAG_FILE_VALUES: Final = 100_000  # including the values that YAML aliases repeat

MAX_LINE_LENGTH: Final = 2 * 1024 * 1024  # characters in a line or a quoted cell of a text file
MAX_TABLE_COLUMNS: Final = 16_384  # as in Excel
MAX_HEADER_LINES: Final = 100  # the header of a CSV file is among its first lines

MAX_QUOTED_LENGTH: Final = 80  # characters of a value that an error message repeats
MAX_MESSAGE_LENGTH: Final = 300  # characters of a list, a field's path or a library's message in an error
