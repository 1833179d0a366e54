"""Converts manifests and contracts to rows of the tables that `views.sql` creates."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from functools import cache, partial
from itertools import groupby, pairwise, product
from operator import itemgetter
from typing import Any, Final

import pyarrow as pa

from contracts.columns import TIMESTAMP
from contracts.flags import ROUTE_DIMENSIONS, Contract
from sinks.committing.archives import RangeListName, read_ranges, read_removals
from sinks.committing.manifest import Manifest
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage, parallel_map
from unit_metrics.lake.lazy import LazyTable

Rows = list[dict[str, Any]]
"""A row may have keys that are not columns of its table."""

_BEGINNING: Final = -(2**62)  # µs; before and after all event times
_END: Final = 2**62

_VARIATION: Final = {"contract_version": pa.string(), "variation": pa.string()}
_ROUTES: Final = pa.schema(_VARIATION | dict.fromkeys([*ROUTE_DIMENSIONS, "model_pattern", "settings"], pa.string()))
_STATES: Final = pa.schema(
    _VARIATION | {"state": pa.string(), "since": TIMESTAMP, "until": TIMESTAMP, "is_wrong": pa.bool_()}
)


def manifest_tables(storage: Storage, snapshot: LakeSnapshot) -> dict[str, Rows]:
    """Return the rows that describe each partition's manifest, by the name of their SQL table."""
    manifests = snapshot.manifests
    unpublished = {file.name for file in snapshot.files if file.staged}

    tables: dict[str, Rows] = defaultdict(list)
    for manifest in manifests:
        counts = {
            "segments": len(manifest.segments),
            "segment_rows": sum(file.rows for file in manifest.segments),
            "unpublished": sum(file.name in unpublished for file in manifest.unpublished_files()),
        }
        tables["manifests"].append(dict(manifest) | counts)

        for kind, topic in manifest.topics.items():
            tables["topics"].append(dict(topic) | manifest.log(topic.name)._asdict() | {"kind": kind})
        for removal in read_removals(storage, manifest):
            shared = {"removed_at": removal.at, "rule": removal.rule, "partition": manifest.partition}
            tables["removals"] += [shared | {"fate": fate, "rows": count} for fate, count in removal.rows.items()]

        tables["source.logs"] += map(dict, manifest.logs())
        tables["gaps"] += map(dict, manifest.gaps)
        tables["source.deleted_names"] += [{"kind": kind, "name": name} for kind, name in manifest.deleted_names]

    tables["retention"] = [*_retention(manifests)]
    return tables


def range_table(storage: Storage, manifests: Sequence[Manifest], holds: RangeListName) -> pa.Table:
    """Return the offset ranges of undelivered, removed or lost records in all partitions; there may be millions."""
    return pa.concat_tables(parallel_map(partial(read_ranges, storage, holds=holds), manifests))


def contract_rows(snapshot: LakeSnapshot) -> Rows:
    """Return the rows of `source.contracts`."""
    rows = []
    for contract in snapshot.contracts:
        names = ("flag_key", "experiment_key", "text", "unit", "eligible_segment", "excluded_segments")
        fields = {name: getattr(contract, name) for name in names}
        fields["excluded_values"] = [*map(asdict, contract.excluded_values)]
        rows.append(fields | {"contract_version": contract.version, "epoch": snapshot.epochs[contract.version]})
    return rows


def variation_tables(contracts: Sequence[Contract]) -> dict[str, LazyTable]:
    """Return `source.routes` and `source.states`. They are lazy, since they list all variations of all versions."""

    def table(schema: pa.Schema, rows_of: Callable[[Contract], Iterable[dict[str, Any]]]) -> LazyTable:
        @cache
        def batches() -> list[pa.RecordBatch]:
            return [pa.RecordBatch.from_pylist([row for contract in contracts for row in rows_of(contract)], schema)]

        return LazyTable(schema, batches)

    return {"routes": table(_ROUTES, _route_rows), "states": table(_STATES, _state_rows)}


def _route_rows(contract: Contract) -> Iterator[dict[str, Any]]:
    """Yield the route of each variation. None matches any value."""
    for name, route in contract.variations.items():
        parts = {part: getattr(route, part) for part in (*ROUTE_DIMENSIONS, "model_pattern")}
        yield parts | {"contract_version": contract.version, "variation": name, "settings": json.dumps(route.settings)}


def _state_rows(contract: Contract) -> Iterator[dict[str, Any]]:
    """Yield each state of the experiment for each variation, with its time span."""
    changes = [_BEGINNING, *(since for _, since in contract.states), _END] if contract.states else []
    for name, (since, until) in product(contract.variations, pairwise(changes)):
        state = {"state": contract.fact_state(name, since), "is_wrong": contract.is_wrong_state(name, since)}
        yield state | {"contract_version": contract.version, "variation": name, "since": since, "until": until}


def _retention(manifests: Iterable[Manifest]) -> Iterator[dict[str, Any]]:
    """Yield the times from which a flag's events and facts are kept, for each flag that retention has affected."""
    horizons = sorted((entry for manifest in manifests for entry in manifest.horizons.items()), key=itemgetter(0))
    for flag, of_flag in groupby(horizons, itemgetter(0)):
        flag_horizons = [horizon for _, horizon in of_flag]
        times = {
            name: max(getattr(horizon, name) for horizon in flag_horizons) or None
            for name in ("events_since", "facts_since")
        }
        if any(times.values()):
            yield {"flag_key": flag, **times}
