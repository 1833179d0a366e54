"""Counts the dead letters of a flag whose events have not arrived since.

A rejected record has arrived if the lake has read its replay. A dismissal brings no record back.

It has also arrived if its service has published a valid event with the same unit, kind and time *again*: after the next
rejected record of its partition. An event that comes sooner is another event of the same moment, such as the next task.

A record that names no variation of the flag, such as a misspelt one, counts for the variation that its unit has met.
So does a record without a flag, if a metric reads such events of its kind. Rejected records have no event name.

An import has no replays, and rejects a bad row each time that a file repeats it. So only the last rejection of a unit
and time counts. If that has no time, any later event of the unit replaces it.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from contracts.wire.positions import BLOCK_SIZE, PositionSet
from readout.observe.data_quality.dead_letters import register_positions
from sinks.imports import import_findings
from sinks.replay_ledger import replayed_into
from sinks.storage import open_storage
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader

_MAY_BE_OF_FLAG: Final = """
    reason <> 'rerouted' AND (flag_key = $flag_key OR (flag_key IS NULL AND len($flagless_kinds::TEXT[]) > 0))
"""

_MISSING: Final = f"""
    WITH rejected AS (
        -- A row is a rejected record. Those of one unit and time are a moment, which begins at its first offset.
        SELECT *, "offset" // {BLOCK_SIZE} AS block, min("offset") OVER same_moment AS moment
        FROM refused
        WHERE {_MAY_BE_OF_FLAG}
        WINDOW same_moment AS (PARTITION BY generation, topic, partition, unit_id, event_time)
        QUALIFY NOT $is_import OR "offset" = max("offset") OVER same_moment
    ),
    with_next AS (
        SELECT *, min(moment) OVER (
            PARTITION BY generation, topic, partition ORDER BY moment RANGE BETWEEN 1 FOLLOWING AND UNBOUNDED FOLLOWING
        ) AS next_moment
        FROM rejected
    ),
    lost AS MATERIALIZED (
        -- A row is a record that was rejected and not replayed, has no exposure, or came late in a format that cannot
        -- count late records.
        SELECT reason, flag_key, variation, unit_id, kind, coalesce(event_time, record_time) AS time, event_time,
            generation, partition, if($is_import, "offset", coalesce(next_moment, moment)) AS again_after
        FROM with_next
        LEFT JOIN source.logs USING (generation, topic, partition)
        LEFT JOIN replayed USING (generation, topic, partition, block)
        WHERE (coalesce(bits, 0) >> ("offset" % {BLOCK_SIZE})::UBIGINT) & 1 = 0
            AND (flag_key IS NOT NULL OR list_contains($flagless_kinds, kind))
        UNION ALL BY NAME
        SELECT reason, flag_key, variation, unit_id, 'exposure' AS kind, event_time AS time
        FROM unjoined
        WHERE flag_key = $flag_key AND (reason = 'no_exposure' OR (reason = 'late' AND kind IS NULL))
    ),
    arrived AS (
        -- A row is a valid event of one of these units.
        SELECT unit_id, kind, event_time, window_start IS NULL AS is_late,
            generation, coalesce(record_partition, partition) AS partition, "offset"
        FROM source.records
        WHERE flag_key = $flag_key AND unit_id IN (SELECT unit_id FROM lost)
        UNION ALL BY NAME
        SELECT unit_id, kind, event_time, generation, partition, "offset"
        FROM unit_events
        WHERE unit_id IN (SELECT unit_id FROM lost WHERE flag_key IS NULL)
    )
    SELECT epoch_us(time) AS time, flag_key, variation, reason, unit_id
    FROM lost
    WHERE NOT EXISTS (
        FROM arrived
        WHERE (arrived.unit_id, arrived.kind) = (lost.unit_id, lost.kind)
            AND CASE
                WHEN reason = 'no_exposure' THEN arrived.event_time <= lost.time + INTERVAL 10 SECOND
                WHEN reason = 'late' THEN is_late AND arrived.event_time = lost.time
                ELSE coalesce(arrived.event_time = lost.event_time, $is_import) AND (
                    arrived."offset" > again_after
                    OR (arrived.generation, arrived.partition) <> (lost.generation, lost.partition)
                )
            END
    )
"""  # noqa: S608 - our own SQL

_ANY_REFUSED: Final = f"""
    SELECT EXISTS (FROM refused WHERE {_MAY_BE_OF_FLAG})
        OR EXISTS (FROM unjoined WHERE flag_key = $flag_key AND reason IN ('no_exposure', 'late'))
"""


class RefusedCounts(NamedTuple):
    """The number of dead letters, and the number of units that they belong to."""

    records: int
    units: int


def read_refused(
    reader: SnapshotReader, population: ExperimentPopulation, spans: Sequence[TimeSpan]
) -> dict[tuple[str | None, str], RefusedCounts]:
    """Count the dead letters in these spans that are still missing, by variation and reason."""
    contract = population.history.contract
    flagless = population.horizon.flagless_events
    kinds = {metric.reads for metric in contract.plain_metrics if (metric.reads, metric.event) in flagless}
    selection = {"flag_key": contract.flag_key, "flagless_kinds": sorted(kinds)}
    if not spans or not any(reader.map(partial(_has_dead_letters, selection))):
        return {}
    storage = open_storage(reader.whole.location)
    replayed = replayed_into(storage, reader.whole.snapshot.manifests)
    is_import = import_findings(storage, contract.flag_key) is not None
    parameters = {**selection, "variations": [*contract.variations], "is_import": is_import}
    # A dead letter may be in another partition than its unit.
    [rows] = reader.undivided.map(partial(_count_missing, parameters, spans, replayed))
    return {(variation, reason): RefusedCounts(*counts) for variation, reason, *counts in rows}


def _count_missing(
    parameters: Mapping[str, object], spans: Sequence[TimeSpan], replayed: PositionSet, records: LakeRecords
) -> list[tuple[Any, ...]]:
    is_within = " OR ".join(f"(time >= {span.since} AND time < {span.until})" for span in spans)
    query = f"""
        WITH missing AS MATERIALIZED (
            SELECT *, flag_key IS NULL OR NOT list_contains($variations, variation) AS is_misnamed
            FROM ({_MISSING})
            WHERE {is_within}
        ),
        exposed AS (
            SELECT unit_id, arg_min(variation, (time, variation)) AS met
            FROM (
                SELECT unit_id, variation, epoch_us(event_time) AS time
                FROM source.records
                WHERE flag_key = $flag_key AND kind = 'exposure'
                    AND unit_id IN (SELECT unit_id FROM missing WHERE is_misnamed)
            )
            WHERE {is_within}
            GROUP BY ALL
        )
        SELECT if(is_misnamed, coalesce(met, variation), variation), reason, count(*), count(DISTINCT unit_id)
        FROM missing
        LEFT JOIN exposed USING (unit_id)
        WHERE flag_key IS NOT NULL OR met IS NOT NULL
        GROUP BY ALL
        ORDER BY ALL
    """  # noqa: S608 - our own query
    register_positions(records.connection, "replayed", replayed)
    return [*records.connection.execute(query, parameters).fetchall()]


def _has_dead_letters(selection: Mapping[str, object], records: LakeRecords) -> bool:
    if not (records.has_files("refused") or records.has_files("unjoined")):
        return False
    [(has_any,)] = records.tables.execute(_ANY_REFUSED, selection).fetchall()
    return bool(has_any)
