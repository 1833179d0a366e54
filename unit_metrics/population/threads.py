"""Processes large arrays in two threads, which run in parallel because NumPy releases the GIL."""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

_T = TypeVar("_T")

_THREADS: Final = 2  # each thread holds its own intermediate arrays
_MIN_ROWS_FOR_THREADS: Final = 200_000  # rows; with fewer, threads mostly wait for the GIL


def map_in_threads(function: Callable[..., _T], *arguments: Iterable[object], rows: int) -> list[_T]:
    """Like `map`, but in threads if the arrays are large. `rows` is the length of the arrays."""
    if rows < _MIN_ROWS_FOR_THREADS:
        return [*map(function, *arguments)]
    with ThreadPoolExecutor(_THREADS) as pool:
        return [*pool.map(function, *arguments)]
