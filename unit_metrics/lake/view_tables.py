"""Converts manifests and contracts to rows of the tables that `views.sql` creates."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

import pyarrow as pa

from sinks.committing.archives import RangeListName, read_ranges, read_removals
from sinks.committing.manifest import Manifest
from sinks.snapshot import LakeSnapshot
from sinks.storage import Storage, parallel_map

Rows = list[dict[str, Any]]
"""A row may have keys that are not columns of its table."""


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
        names = ("flag_key", "experiment_key", "text")
        fields = {name: getattr(contract, name) for name in names}
        rows.append(fields | {"contract_version": contract.version, "epoch": snapshot.epochs[contract.version]})
    return rows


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
