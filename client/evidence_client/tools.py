"""The tools that a service runs between its model calls."""

import time
from collections.abc import Callable
from types import TracebackType
from typing import Final, final

from evidence_client import errors
from evidence_client.events import Metrics
from evidence_client.responses import ToolTimes

EVENT: Final = "ai_tool_call"


@final
class ToolCall:
    """The block of `Run.tool`, for `with` or `async with`. It does not suppress exceptions."""

    def __init__(self, times: ToolTimes, record: Callable[[Metrics, str | None], None]) -> None:
        """`record` gets the metrics and the class of the error when the block ends."""
        self._times = times
        self._record = record
        self._began_at = 0.0

    def __enter__(self) -> None:
        """Start the tool's time."""
        self._began_at = time.perf_counter()
        self._times.running.add(self)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Publish the outcome. A task that is cancelled has not failed."""
        ended_at = time.perf_counter()
        self._times.ends.append(ended_at)
        self._times.running.discard(self)

        error_type = errors.error_type(error) if isinstance(error, Exception) else None
        metrics = {"durationMs": round((ended_at - self._began_at) * 1000, 3), "failed": error_type is not None}
        if error is not None and error_type is None:
            metrics["cancelled"] = True
        self._record(metrics, error_type)

    async def __aenter__(self) -> None:
        """Start the tool's time."""
        self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Publish the outcome."""
        self.__exit__(kind, error, trace)
