"""Keeps errors of this package out of the request path."""

import functools
from collections.abc import Callable
from typing import Any, ParamSpec

P = ParamSpec("P")


def guarded(method: Callable[P, None]) -> Callable[P, None]:
    """Return the method with a wrapper that passes every exception, also one for wrong arguments, to `self._failed`."""

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(*args, **kwargs)
        except Exception as error:  # noqa: BLE001  # any error: the request must continue
            owner: Any = args[0]
            owner._failed(error)  # noqa: SLF001  # of the class whose method this is

    return call
