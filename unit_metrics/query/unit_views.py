"""The query behind `units_<flag key>`: units by epoch, and their metrics as they are defined today.

Facts serve as a cache. A window is computed from its events if it has no fact, if a metric was changed since, or if
its fact lacks some events: late events, or events without a flag.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from contracts.flags import Contract, Metric
from unit_metrics.query.metrics import EventName, group_by_source
from unit_metrics.query.templates import render
from unit_metrics.unit_values.eligibility import matches_sql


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
    exclusions = [*_later_exclusions(versions)]
    return render("query/units.sql", flag_key=flag_key, sources=sources, columns=columns, later_exclusions=exclusions)


def _later_exclusions(versions: Sequence[Contract]) -> Iterator[tuple[list[str], str]]:
    """Yield the versions of each experiment, with the SQL for whether its newest version excludes a window.

    Only exclusions by attribute apply to earlier facts, because facts do not keep the `segments` of their exposures.
    """
    for key, newest in {version.experiment_key: version for version in versions}.items():
        if newest.excluded_values:
            of_experiment = [version.version for version in versions if version.experiment_key == key]
            yield of_experiment, matches_sql(newest.excluded_values, "map_entries(attributes)")
