"""Types and functions for the arrays of all layers."""

from typing import Final

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Integers, expand_ranges

Floats = npt.NDArray[np.float64]

NEVER: Final = 2**62
"""An infinitely late time or long duration, in µs."""

_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)  # the multiplier of Fibonacci hashing


def hash_rows(*columns: Integers | Floats | npt.NDArray[np.uint64]) -> Integers:
    """Return a hash of each row."""
    mixed = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        mixed ^= column.view(np.uint64)
        mixed *= _MIXER
        mixed ^= mixed >> np.uint64(32)
    return (mixed * _MIXER).view(np.int64)


def unit_time_keys(unit: Integers, time: Integers | int) -> npt.NDArray[np.complex128]:
    """Return keys that sort by unit and time.

    Complex numbers sort by their real part first, and represent times in µs exactly.
    """
    keys = np.empty(len(unit), np.complex128)
    keys.real = unit
    keys.imag = time
    return keys


def list_ranges(start: Integers, length: Integers) -> tuple[Integers, Integers]:
    """List all rows in the given ranges: return the index of each row's range, and the row."""
    return np.repeat(np.arange(len(start)), length), expand_ranges(start, length)
