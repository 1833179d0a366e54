"""The views `live_facts` and `open_units`, which have a provisional fact for each fact window that is still open.

A query runs the worker's own join on the open events, one partition at a time, and writes nothing. So a provisional
fact is the fact that its window gets if no further event arrives. Units and flags are independent, so a query of one
unit joins only that unit's events, and a query of one flag only the files with that flag.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from contracts.durations import Duration, Instant
from contracts.wire.columns import TIMESTAMP
from pipeline.join.close import close
from pipeline.join.open_events import CloseInput
from runtime.settings import Settings, load
from sinks.committing.contract_store import stored_contracts
from sinks.committing.manifest import Manifest
from sinks.formats.segments import RESIDUE, SEGMENT, SegmentReader, in_memory_segment, open_segment
from sinks.formats.tables import FACTS
from sinks.snapshot import manifests_of_unit
from sinks.storage import open_storage, parallel_map
from sinks.storage.protocol import StoredFile
from unit_metrics import views
from unit_metrics.lake.absent_values import AbsentValues, unjoined_in_views
from unit_metrics.lake.failures import translated_file_errors
from unit_metrics.lake.lazy import LazyDataset, flags_of_query
from unit_metrics.tasks.reader import LakePart

_SCHEMA: Final = FACTS.append(pa.field("final_at", TIMESTAMP))

_VIEWS: Final = """
    CREATE OR REPLACE VIEW live_facts WITH (defer_binding) AS
    SELECT *, true AS is_final FROM facts
    UNION ALL BY NAME
    SELECT
        provisional.* EXCLUDE ("checkpoint") REPLACE (
            nullif(model_route, '') AS model_route,
            nullif(prompt_version, '') AS prompt_version,
            nullif(retrieval_profile, '') AS retrieval_profile
        ),
        window_start::DATE AS dt, epoch, false AS is_final
    FROM source.open_facts AS provisional
    LEFT JOIN source.contracts USING (contract_version);

    CREATE OR REPLACE VIEW open_units WITH (defer_binding) AS
    WITH described AS (
        -- A row is an exposure with all its attributes. A fact keeps only those that the flag file lists.
        SELECT flag_key, unit_id, variation, event_time AS window_start, arg_min(attributes, "offset") AS entries
        FROM source.open_events
        WHERE kind = 'exposure' AND len(attributes) > 0
        GROUP BY ALL
    )
    SELECT
        flag_key, unit_id, variation, state, window_start, exposures, fallbacks, failures, flags,
        coalesce(map_from_entries(entries), attributes) AS attributes, contract_version, partition, watermark
    FROM source.provisional_facts
    LEFT JOIN described USING (flag_key, unit_id, variation, window_start)
    LEFT JOIN manifests USING (partition)
    QUALIFY 1 = row_number() OVER (PARTITION BY flag_key, unit_id ORDER BY window_start, variation);
"""


def connect(  # noqa: PLR0913 - options that narrow what is read
    lake: str | Path,
    checkpoints: Mapping[int, int] | None = None,
    *,
    flag: str | None = None,
    flag_views: bool = True,
    longest_window: Duration = 0,
    since: Instant = 0,
) -> duckdb.DuckDBPyConnection:
    """Return an in-memory DuckDB connection with all views of the lake, a directory or a URL; close it after use.

    It has the options and errors of `unit_metrics.views.connect`, and adds the views that need the join.
    """
    return views.connect(
        lake,
        checkpoints,
        flag=flag,
        flag_views=flag_views,
        longest_window=longest_window,
        since=since,
        add_views=create_live_facts,
    )


def create_live_facts(connection: duckdb.DuckDBPyConnection, lake: LakePart) -> None:
    """Create both views; pass this function as `add_views`."""
    connection.execute("USE source")
    connection.from_arrow(LazyDataset(_SCHEMA, partial(_provisional_facts, lake))).create_view("provisional_facts")
    connection.execute("USE memory.main")
    unjoined = unjoined_in_views(lake.snapshot)
    facts = AbsentValues.of(lake.snapshot).query("source.provisional_facts", "main.open_events", unjoined)
    connection.execute(f"CREATE VIEW source.open_facts WITH (defer_binding) AS {facts}")
    connection.execute(_VIEWS)


def _provisional_facts(lake: LakePart, _: Sequence[str], condition: pc.Expression) -> Iterator[pa.RecordBatch]:
    settings = load()
    unit_id = ds.get_partition_keys(condition).get("unit_id")
    flags = flags_of_query(lake.snapshot, _SCHEMA, condition)
    is_wanted = pc.field("flag_key").isin([*flags]) & (pc.field("window_start") >= pa.scalar(lake.since, TIMESTAMP))

    manifests = lake.snapshot.manifests
    for manifest in manifests if unit_id is None else manifests_of_unit(manifests, unit_id):
        segments = [file for file in manifest.segments if flags.intersection(file.flags)]
        residue = [file for file in manifest.residue if flags.intersection(file.flags)]
        if segments:
            of_flags = manifest.model_copy(update={"segments": segments, "residue": residue})
            with translated_file_errors(lake.location):
                yield from (facts.filter(is_wanted) for facts in _join_open_events(lake, of_flags, settings, unit_id))


def _join_open_events(
    lake: LakePart, manifest: Manifest, settings: Settings, unit_id: str | None
) -> list[pa.RecordBatch]:
    storage = open_storage(lake.location)

    def open_all(files: Sequence[StoredFile], schema: pa.Schema = SEGMENT) -> list[SegmentReader]:
        sources = [*map(open_segment, files, parallel_map(storage.source, files), strict=True)]
        return sources if unit_id is None else _only_unit(sources, unit_id, schema)

    # An analyst's machine may not have the workers' settings.
    lateness = manifest.closes[-1].allowed_lateness if manifest.closes else settings.allowed_lateness
    delay = pa.scalar(lateness + settings.out_of_orderness, pa.duration("us"))
    flag = lake.snapshot.flag
    of_all_flags = lake.snapshot.contracts if flag is None else stored_contracts(storage, [manifest])
    contracts = {contract.version: contract for contract in of_all_flags}
    inputs = CloseInput(
        partition=manifest.partition,
        checkpoint=manifest.seq,
        closed_through=manifest.closed_through,
        watermark=manifest.closed_through or 0,
        allowed_lateness=lateness,
        horizons=manifest.horizons,
        contracts={version: contracts[version] for version in manifest.contracts},
        old=open_all([segment for segment in manifest.segments if not manifest.is_new(segment)]),
        new=open_all([segment for segment in manifest.segments if manifest.is_new(segment)]),
        residue=open_all(manifest.residue, RESIDUE),
        everything=True,
        strict_through=manifest.strict_through,
        generation=manifest.generation,
    )

    batches: list[pa.RecordBatch] = []

    def keep_facts(table: str, rows: pa.Table) -> None:
        if table == "facts":
            facts = rows.append_column("final_at", pc.add(rows["window_end"], delay))
            batches.extend(facts.cast(_SCHEMA).to_batches())

    close(inputs, keep_facts, settings.memory_limit)
    return batches


def _only_unit(sources: Sequence[SegmentReader], unit_id: str, schema: pa.Schema) -> list[SegmentReader]:
    """Return the rows of one unit. Other columns than the ID are read only from the batches that have the unit."""
    unit_rows = []
    for read in chain.from_iterable(source.batches for source in sources):
        is_of_unit = pc.equal(read(["unit_id"])["unit_id"], unit_id)
        if is_of_unit.true_count:
            unit_rows.append(in_memory_segment(pa.table(read(schema.names).filter(is_of_unit))))
    return unit_rows
