"""Keeps errors of this package out of the request path."""

import functools
import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger("evidence_client")


@functools.lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Log a problem of the service's set-up, which would otherwise repeat with every request."""
    log.warning("%s", message)


def never_raises[**P](method: Callable[P, None]) -> Callable[P, None]:
    """Decorate a method to pass all exceptions, even for wrong arguments, to `self._on_error`."""

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(*args, **kwargs)
        except Exception as error:  # noqa: BLE001  # any error: the request must continue
            owner: Any = args[0]
            owner._on_error(error)  # noqa: SLF001  # the decorated method belongs to the same class

    return call


def none_on_error[**P, R](assign: Callable[P, R | None]) -> Callable[P, R | None]:
    """Decorate a flag adapter's method to return None on any exception, and log each type of exception once."""
    logged: set[type] = set()

    @functools.wraps(assign)
    def call(*args: P.args, **kwargs: P.kwargs) -> R | None:
        try:
            return assign(*args, **kwargs)
        except Exception as error:  # noqa: BLE001  # any error: the request must continue
            if type(error) not in logged:
                logged.add(type(error))
                log.warning("%s assigns nothing: %r; pass the SDK's own objects", assign.__qualname__, error)
            return None

    return call
