"""Tells which outcomes without an exposure are real *orphans*, and which ones readouts count all the same.

The join calls an outcome `no_exposure` if its exposure came too late, or is older than the windows that workers
remember. Such an outcome needs nobody.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any, Final

import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import ALLOWED_EARLINESS, MAX_CLOCK_ERROR
from contracts.wire.positions import BLOCK_SIZE, PositionSet
from readout.dead_letter_result import OrphanCount
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.replay_ledger import settled_positions
from sinks.snapshot import TableSelection, longest_window_of
from sinks.storage import open_storage
from unit_metrics.lake.connection import closed_on_error
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.views import connect, query_tables

POSITION_BLOCKS: Final = f"""
    generation, topic, partition, "offset" // {BLOCK_SIZE}, bit_or(1::UBIGINT << ("offset" % {BLOCK_SIZE})::UBIGINT)
"""
"""The columns of a query that returns its rows' positions as `PositionBlock`s, with `GROUP BY ALL`."""

_UNMATCHED: Final = "FROM unjoined WHERE reason = 'no_exposure' AND epoch_us(event_time) >= $since"

_IS_FEEDBACK: Final = "user_request_id IS NOT NULL AND is_dead_letter IS false"

_WITH_EXPOSURES: Final = """
    WITH exposures AS (
        SELECT unit_id, window_start AS event_time FROM source.facts
        UNION ALL
        SELECT unit_id, event_time FROM unjoined WHERE kind = 'exposure'
        UNION ALL
        SELECT unit_id, event_time FROM source.open_events WHERE kind = 'exposure'
    ),
    outcomes AS (
        -- A row is an unmatched event. As in the join, it may follow its window by the length of a fact's window.
        -- Feedback that names its request may come at any later time.
        SELECT unmatched.*, EXISTS (
            FROM exposures
            WHERE exposures.unit_id = unmatched.unit_id
                AND epoch_us(unmatched.event_time) - epoch_us(exposures.event_time)
                    BETWEEN -$earliness AND if({is_feedback}, epoch_us(unmatched.event_time),
                        greatest(windows.length, $fact_window) + $fact_window - 1)
        ) AS has_exposure, EXISTS (
            FROM exposures
            WHERE exposures.unit_id = unmatched.unit_id
                AND epoch_us(exposures.event_time) - epoch_us(unmatched.event_time)
                    BETWEEN $earliness + 1 AND $max_clock_error
        ) AS may_have_wrong_clock
        FROM ({unmatched}) AS unmatched
        LEFT JOIN windows ON (windows.kind, windows.name) = (unmatched.kind, coalesce(guardrail, event))
    )
"""

_WINDOWS: Final = pa.schema({"kind": pa.string(), "name": pa.string(), "length": pa.int64()})


def letters_with_exposure(lake: str, *, with_orphans: bool = False) -> PositionSet:
    """Return the dead letters with the reason `no_exposure` whose exposure is in the lake by now.

    `with_orphans` adds such events that are no dead letters. It leaves out those that shortly precede an exposure: a
    wrong clock may have put them after a returning user's earlier visit.
    """
    unmatched = _UNMATCHED if with_orphans else f"{_UNMATCHED} AND is_dead_letter IS NOT false"
    is_settled = "has_exposure AND NOT (may_have_wrong_clock AND is_dead_letter IS false)"
    select = f"SELECT {POSITION_BLOCKS} FROM outcomes WHERE {is_settled} GROUP BY ALL"  # noqa: S608 - our own SQL
    positions = PositionSet()
    positions.add_blocks(_query_flags(lake, unmatched, select, since=0))
    return positions


def count_orphans(lake: str, since: Instant) -> list[OrphanCount]:
    """Count the orphans since an event time that are no dead letters and not settled, by flag and event."""
    unmatched = f"{_UNMATCHED} AND NOT is_dead_letter"
    select = f"SELECT flag_key, event, {POSITION_BLOCKS} FROM outcomes WHERE NOT has_exposure GROUP BY ALL"  # noqa: S608
    orphans = defaultdict[tuple[str, str], PositionSet](PositionSet)
    for flag_key, event, *block in _query_flags(lake, unmatched, select, since):
        orphans[flag_key, event].add_blocks([tuple(block)])
    if not orphans:
        return []

    settled = settled_positions(open_storage(lake)).blocks()
    for positions in orphans.values():
        positions.remove_blocks(settled)
    return [OrphanCount(*group, len(orphans[group])) for group in sorted(orphans) if orphans[group]]


def _query_flags(lake: str, unmatched: str, select: str, since: Instant) -> Iterator[Any]:
    """Yield the rows of a query of `outcomes`, for each flag that has `unmatched` events."""
    columns = f"flag_key, epoch_us(min(event_time)), bool_or({_IS_FEEDBACK})"
    first_times = f"SELECT {columns} {unmatched} GROUP BY ALL ORDER BY ALL"
    selection = TableSelection(["unjoined"], since=since)
    flags = query_tables(lake, lambda tables: tables.execute(first_times, {"since": since}).fetchall(), selection)

    query = _WITH_EXPOSURES.format(unmatched=unmatched, is_feedback=_IS_FEEDBACK) + select
    for flag_key, first_time, has_feedback in flags:
        read = partial(_query_flag, lake, flag_key, query, first_time, has_feedback=has_feedback)
        yield from retry_on_compaction(read)


def _query_flag(lake: str, flag_key: str, query: str, since: Instant, *, has_feedback: bool) -> list[Any]:
    storage = open_storage(lake)
    contract = stored_contracts(storage, newest_manifests(storage), flag_key)[-1]
    sources = {name for metric in contract.plain_metrics for name in metric.kinds_and_events}
    windows = [{"kind": kind, "name": name, "length": contract.counting_window(kind, name)} for kind, name in sources]
    parameters = {"since": since, "earliness": ALLOWED_EARLINESS, "fact_window": contract.window_us}
    parameters["max_clock_error"] = MAX_CLOCK_ERROR

    first_exposure = 0 if has_feedback else since - longest_window_of(contract) - contract.window_us
    connection = connect(lake, flag=flag_key, flag_views=False, since=first_exposure)
    with closing(connection), closed_on_error(connection, lake):
        connection.register("windows", pa.Table.from_pylist(windows, _WINDOWS))
        return [*connection.execute(query, parameters).fetchall()]
