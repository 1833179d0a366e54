"""Shortens the import of libraries, in commands and in their child processes."""

import os
import sys


def trim_libraries() -> None:
    """Stop NumPy from starting threads, and Arrow from loading pandas. Call it before they are imported."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # nothing multiplies matrices; NumPy's threads take 0.2 s
    sys.meta_path.insert(0, _WithoutPandas())


class _WithoutPandas:
    """Hides pandas. Arrow would import it if it is installed, which costs 0.25 s and 35 MB."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("No module named 'pandas'", name=name)
