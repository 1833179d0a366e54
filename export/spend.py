"""Adds up today's spend by model from the table `model_calls`, for Prometheus."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import DAY, Instant
from export.destination.layout import folder_of_day
from export.destination.table import Table

MAX_MODELS: Final = 20
OTHER_MODELS: Final = "(other)"
"""The label of calls without a model, and of all but the dearest models."""

_Spend = Mapping[str | None, float]


class TodaysSpend:
    """One thread updates it, and any thread may read it. A file is read again only if it has changed."""

    def __init__(self) -> None:
        self._by_file: Mapping[tuple[str, str], _Spend] | None = None
        """By each file's key and digest; None before the first update."""

    def update(self, calls: Table, now: Instant) -> None:
        """Read today's files. Raises StorageUnavailable."""
        known = self._by_file or {}
        today = folder_of_day(now // DAY)
        files = [(key, file.digest) for key, file in calls.files().items() if key.startswith(today)]
        self._by_file = {
            (key, digest): known[key, digest] if digest and (key, digest) in known else _add_up(calls.read(key))
            for key, digest in files
        }

    def by_model(self, now: Instant) -> dict[str, float]:
        """Return the spend since 00:00 UTC. After the first update, it has `OTHER_MODELS`, so that its sum exists."""
        if (by_file := self._by_file) is None:
            return {}
        spend = Counter[str | None]()
        for (key, _), of_file in by_file.items():
            if key.startswith(folder_of_day(now // DAY)):
                spend.update(of_file)

        others = spend.pop(None, 0) + spend.pop(OTHER_MODELS, 0)
        ranked = spend.most_common()
        dearest = {str(model): float(cost) for model, cost in ranked[:MAX_MODELS]}
        return dearest | {OTHER_MODELS: others + sum(cost for _, cost in ranked[MAX_MODELS:])}


def _add_up(content: bytes | None) -> _Spend:
    with suppress(OSError, pa.ArrowInvalid):  # a damaged file must not stop the export
        calls = pq.ParquetFile(pa.BufferReader(content or b"")).read(["model", "cost"], use_threads=False)
        sums = calls.group_by("model", use_threads=False).aggregate([("cost", "sum")])
        return {row["model"]: row["cost_sum"] or 0.0 for row in sums.to_pylist()}
    return {}
