"""Puts a timeout on calls to the lake, so that a hanging bucket does not delay a rollback."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from contracts.errors import StorageUnavailable

TIMEOUT_S: Final = 4.0


class CallDeadline:
    """Runs one call at a time, with a timeout. While a call hangs, new calls fail at once. Use it from one thread."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def call[T](self, request: Callable[[], T]) -> T:
        """Return the result of a request to the lake, or raise its error; StorageUnavailable if it takes too long."""
        result = Future[T]()

        def run() -> None:
            try:
                result.set_result(request())
            except Exception as error:  # noqa: BLE001 - the caller gets it
                result.set_exception(error)

        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=run, name="lake", daemon=True)
            self._thread.start()
            self._thread.join(TIMEOUT_S)
        if not result.done():
            raise StorageUnavailable(f"the lake has not answered within {TIMEOUT_S:g} s; check its disk or bucket")
        return result.result()
