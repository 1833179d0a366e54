"""Captures what a function prints to a terminal."""

from contextlib import redirect_stdout
from io import StringIO
from typing import Any

from cli import console


def printed(table: Any) -> list[str]:
    """Return the lines that go to a file."""
    with redirect_stdout(StringIO()) as written:
        console.print_table(table)
    return written.getvalue().split("\n")[:-1]
