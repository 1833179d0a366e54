"""Keeps the start and the exit of a command short. For most commands, they take more CPU time than the work."""

import atexit
import gc
import os
import sys
from functools import cache
from importlib import import_module
from types import ModuleType

from operations.memory import gc_disabled


def keep_heap_small() -> None:
    """Make Arrow and NumPy return freed memory to one heap, in small pages. Call it before they are imported.

    Parquet's reader would otherwise keep a pool of its own. In a busy worker, that and huge pages take over 100 MB.
    """
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    os.environ.setdefault("NUMPY_MADVISE_HUGEPAGE", "0")


@cache
def import_command(module: str) -> ModuleType:
    """Import a command's module, and exempt all objects that exist by then from garbage collection."""
    with gc_disabled():
        imported = import_module(module, __package__)
        gc.freeze()
    atexit.register(_shorten_exit, is_duckdb_frozen="duckdb" in sys.modules)
    return imported


def _shorten_exit(*, is_duckdb_frozen: bool) -> None:
    """Skip the garbage collection of all modules at exit, which takes up to 0.3 s."""
    gc.disable()
    if is_duckdb_frozen:  # DuckDB prints a warning if any of its objects is not freed
        gc.unfreeze()
    elif "duckdb" not in sys.modules:
        gc.freeze()
