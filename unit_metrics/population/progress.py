"""Reports how far a long read has come."""

from collections.abc import Callable, Iterator
from functools import partial

import pyarrow as pa

Progress = Callable[[str, float | None], None]
"""Takes the name of the current step, and the share of it that is done if that is known."""


def no_progress(step: str, share: float | None) -> None:
    """Report nothing."""


class RowProgress:
    """Reports a step's progress from the number of rows read, by one query or by several concurrent queries."""

    def __init__(self, progress: Progress, step: str, expected_rows: int) -> None:
        self._report = partial(progress, step)
        self._expected_rows = max(expected_rows, 1)
        self._sizes: list[int] = []
        self._report(0)

    def watch(self, batches: pa.RecordBatchReader) -> pa.RecordBatchReader:
        def count_rows() -> Iterator[pa.RecordBatch]:
            for batch in batches:
                yield batch
                self._sizes.append(len(batch))
                self._report(min(sum(self._sizes) / self._expected_rows, 1))

        return pa.RecordBatchReader.from_batches(batches.schema, count_rows())
