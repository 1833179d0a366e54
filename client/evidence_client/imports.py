"""Adapts to other packages without importing them."""

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any


class ImportWatch:
    """Calls a function once with its module, after the service has imported that module."""

    def __init__(self, adapters: dict[str, Callable[[Any], None]]) -> None:
        self._waiting = adapters
        self._lock = threading.Lock()

    def check(self) -> None:
        """Adapt the modules that have been imported since the last check. Never waits or raises."""
        if self._waiting.keys().isdisjoint(sys.modules.keys()) or not self._lock.acquire(blocking=False):
            return
        try:
            for name in [name for name in self._waiting if name in sys.modules]:
                with suppress(AttributeError):  # another thread is still importing the module
                    self._waiting[name](sys.modules[name])
                    del self._waiting[name]
        finally:
            self._lock.release()
