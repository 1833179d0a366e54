"""The query behind `units_<flag key>`: units by epoch, and their metrics as they are defined today.

Facts serve as a cache. A window is computed from its events if it has no fact, if a metric was changed since, or if
its fact lacks some events: late events, or events without a flag.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from contracts.flags import Contract, Metric
from contracts.times import MAX_TIME
from unit_metrics.kernel.eligibility import matches_sql
from unit_metrics.lake.metrics import EventName, group_by_source
from unit_metrics.lake.templates import render


class _Experiment(NamedTuple):
    """An experiment as its newest flag file describes it. As in readouts, that also applies to its earlier units."""

    versions: list[str]
    tests: list[tuple[int, int]] | None
    """The spans of the state `ab`, in µs; None if the file has no states. A restart drops the earlier spans."""
    is_excluded: str | None
    """The SQL for whether an attribute excludes a window. Facts do not keep the `segments` of their exposures."""


def units_query(
    flag_key: str,
    versions: Sequence[Contract],
    metrics: Mapping[str, Metric],
    flagless_events: Collection[EventName] | None = (),
) -> str:
    """Return the query of a flag, given all versions of its contract, and its metrics by column.

    `flagless_events` are the events that may name no flag; None if any event may.
    """
    sources = group_by_source(metrics, versions, flagless_events)
    by_title = {column.title: (column, source) for source in sources for column in source.columns}
    columns = [by_title[title] for title in metrics]
    experiments = [*_experiments(versions)]
    longest_window = max((metric.window_us for metric in metrics.values() if not metric.table), default=0)
    return render(
        "lake/units.sql",
        longest_window=longest_window,
        flag_key=flag_key,
        sources=sources,
        columns=columns,
        experiments=experiments,
    )


def _experiments(versions: Sequence[Contract]) -> Iterator[_Experiment]:
    for key, newest in {version.experiment_key: version for version in versions}.items():
        states = pairwise([*newest.states, (None, MAX_TIME)])
        tests = [(since, until) for (state, since), (_, until) in states if state == "ab"]
        excluded = newest.excluded_values
        yield _Experiment(
            versions=[version.version for version in versions if version.experiment_key == key],
            tests=tests if newest.states else None,
            is_excluded=matches_sql(excluded, "map_entries(attributes)") if excluded else None,
        )
