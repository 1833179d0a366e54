"""Estimates the cost of abandoned streams, which are billed but report no usage. Pure.

An estimate is the mean cost of the model's answers in the same hour; helper calls have a mean of their own. So it
depends on no other hour, and follows a correction. No readout or rule may see it: a candidate whose users leave its
long answers would look as cheap as control.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR
from sinks.formats.arrays import to_microseconds
from unit_metrics.kernel.arrays import is_set

_GROUP: Final = ["hour", "model", "is_helper"]
_UNFINISHED: Final = pa.array(["failed", "cancelled", "abandoned"])


def with_estimates(pieces: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Yield the calls of whole hours, given in pieces. The calls with `cost_is_estimated` come last, with their cost.

    A call whose hour has no priced answer of its model gets no estimate, and loses that mark.
    """
    sums = defaultdict[tuple[object, ...], tuple[float, int]](lambda: (0.0, 0))
    abandoned = []
    for calls in pieces:
        is_answer = is_set(calls["cost"].is_valid()) & ~is_set(pc.is_in(calls["ending"], _UNFINISHED))
        answers = _groups(calls).append_column("cost", calls["cost"]).filter(is_answer)
        for row in (
            answers.group_by(_GROUP, use_threads=False).aggregate([("cost", "sum"), ("cost", "count")]).to_pylist()
        ):
            group = tuple(row[name] for name in _GROUP)
            total, count = sums[group]
            sums[group] = total + row["cost_sum"], count + row["cost_count"]

        is_abandoned = is_set(calls["cost_is_estimated"])
        if is_abandoned.any():
            abandoned.append(calls.filter(is_abandoned))
            calls = calls.filter(~is_abandoned)  # noqa: PLW2901
        yield calls

    # Rounded, so that the order of the pieces does not show.
    means = {group: float(f"{total / count:.9g}") for group, (total, count) in sums.items() if group[1] is not None}
    for calls in abandoned:
        groups = zip(*(column.to_pylist() for column in _groups(calls).columns), strict=True)
        cost = pa.array(map(means.get, groups), pa.float64(), size=len(calls))
        estimated = calls.drop_columns(["cost", "cost_is_estimated"]).append_column("cost", cost)
        yield estimated.append_column("cost_is_estimated", cost.is_valid()).select(calls.column_names)


def _groups(calls: pa.Table) -> pa.Table:
    hour = to_microseconds(calls["called_at"]) // HOUR
    return pa.table([hour, calls["model"].cast(pa.string()), calls["is_helper"]], _GROUP)
