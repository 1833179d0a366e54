"""The query behind `units_<flag key>`: units by epoch, and their metrics as they are defined today.

Facts serve as a cache. A window is computed from its events if it has no fact, if a metric was changed since, or if
its fact lacks some events: late events, or events without a flag.
"""

from collections.abc import Collection, Mapping, Sequence

from contracts.flags import Contract, Metric
from unit_metrics.query.metrics import EventName, group_by_source
from unit_metrics.query.templates import render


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
    return render("query/units.sql", flag_key=flag_key, sources=sources, columns=columns)
