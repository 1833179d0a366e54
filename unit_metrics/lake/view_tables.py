"""Converts manifests and contracts to rows of the tables that `views.sql` creates."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from itertools import groupby, pairwise, product
from operator import itemgetter
from typing import Any, Final

import pyarrow as pa

from contracts.flags import ROUTE_DIMENSIONS, Contract
from sinks.committing.archives import RangeListName, read_ranges, read_removals
from sinks.committing.manifest import Manifest
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage, parallel_map

Rows = list[dict[str, Any]]
"""A row may have keys that are not columns of its table."""

_BEGINNING: Final = -(2**62)  # µs; before and after all event times
_END: Final = 2**62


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


def contract_tables(contracts: Iterable[Contract], epochs: Mapping[str, int]) -> dict[str, Rows]:
    """Return the rows about versions of contracts; `epochs` has the epoch of each version."""
    tables: dict[str, Rows] = {"source.contracts": [], "source.routes": [], "source.states": []}
    for contract in contracts:
        version = {"contract_version": contract.version}
        names = ("flag_key", "experiment_key", "text", "unit", "eligible_segment", "excluded_segments")
        fields = {name: getattr(contract, name) for name in names}
        fields["excluded_values"] = [*map(asdict, contract.excluded_values)]
        tables["source.contracts"].append(version | fields | {"epoch": epochs[contract.version]})
        for name, route in contract.variations.items():
            parts = {dimension: getattr(route, dimension) for dimension in ROUTE_DIMENSIONS}
            parts["settings"] = json.dumps(route.settings)
            tables["source.routes"].append(version | parts | {"variation": name, "model_pattern": route.model_pattern})
        changes = [_BEGINNING, *(since for _, since in contract.states), _END] if contract.states else []
        for name, (since, until) in product(contract.variations, pairwise(changes)):
            state = {"state": contract.fact_state(name, since), "is_wrong": contract.is_wrong_state(name, since)}
            tables["source.states"].append(version | state | {"variation": name, "since": since, "until": until})
    return tables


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
