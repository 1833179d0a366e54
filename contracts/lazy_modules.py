"""Puts off the import of a library until it is used. Python 3.15 has `lazy import` for that.

NumPy and Arrow take 0.3 s to import, and commands such as `evidence status` need neither. A module that these commands
import, and that uses a library only within functions, writes:

    if TYPE_CHECKING:
        import numpy as np
    else:
        np = LazyModule("numpy")
"""

from importlib import import_module
from typing import Any


class LazyModule:
    """Stands for a module, and imports it when an attribute is first read. Threads may share it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:  # noqa: ANN401 - whatever the module has
        if attribute.startswith("_"):  # as when doctest or pickle inspects it
            raise AttributeError(attribute)
        value = getattr(import_module(self._name), attribute)
        setattr(self, attribute, value)
        return value
