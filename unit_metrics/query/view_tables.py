"""What manifests and contracts say, as rows of the tables that `views.sql` creates."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any, Final

import pyarrow as pa

from contracts.flags import DIMENSIONS, UNUSED_STATES, Contract
from sinks.committing.archives import Ranges, ranges, removals
from sinks.committing.manifest import Manifest
from sinks.snapshot import Snapshot
from sinks.storage import Storage, parallel

Rows = list[dict[str, Any]]
"""They may have more than the columns of their table."""

_BEGINNING: Final = -(2**62)  # µs; before and after all event times
_END: Final = 2**62


def manifest_tables(storage: Storage, snapshot: Snapshot) -> dict[str, Rows]:
    """Return the rows about partitions."""
    manifests = snapshot.manifests
    unpublished = {file.name for file in snapshot.files if file.staged}
    return {
        "manifests": [
            dict(each)
            | {
                "segments": len(each.segments),
                "segment_rows": sum(file.rows for file in each.segments),
                "unpublished": sum(file.name in unpublished for file in each.unpublished()),
            }
            for each in manifests
        ],
        "topics": [
            dict(topic) | each.log(topic.name)._asdict() | {"kind": kind}
            for each in manifests
            for kind, topic in each.topics.items()
        ],
        "removals": [
            {"removed_at": removal.at, "rule": removal.rule, "partition": each.partition, "fate": fate, "rows": count}
            for each in manifests
            for removal in removals(storage, each)
            for fate, count in removal.rows.items()
        ],
        "source.logs": [dict(span) for manifest in manifests for span in manifest.logs()],
        "gaps": [dict(gap) for manifest in manifests for gap in manifest.gaps],
        "retention": [*_retention(manifests)],
        "source.deleted_names": [
            {"kind": kind, "name": name} for each in manifests for kind, name in each.deleted_names
        ],
    }


def range_table(storage: Storage, manifests: Sequence[Manifest], holds: Ranges) -> pa.Table:
    """Return the undelivered, removed or lost ranges of all partitions; there may be millions."""
    return pa.concat_tables(parallel(partial(ranges, storage, holds=holds), manifests))


def contract_tables(contracts: Iterable[Contract], epochs: Mapping[str, int]) -> dict[str, Rows]:
    """Return the rows about versions of contracts; `epochs` has the epoch of each."""
    tables: dict[str, Rows] = {"source.contracts": [], "source.routes": [], "source.states": []}
    for each in contracts:
        of = {"contract_version": each.version}
        names = ("flag_key", "experiment_key", "text", "unit", "eligible_segment", "exclusions")
        contract = {name: getattr(each, name) for name in names}
        tables["source.contracts"].append(of | contract | {"epoch": epochs[each.version]})
        for name, route in each.variations.items():
            what = {dimension: getattr(route, dimension) for dimension in DIMENSIONS}
            what["settings"] = json.dumps(route.settings)
            tables["source.routes"].append(of | what | {"variation": name, "model_pattern": route.model_pattern})
        entries = [(None, _BEGINNING), *each.states, (None, _END)] if each.states else []
        for (state, since), (_, until) in pairwise(entries):
            is_wrong = state in UNUSED_STATES
            tables["source.states"].append(of | {"state": state, "since": since, "until": until, "is_wrong": is_wrong})
    return tables


def _retention(manifests: Iterable[Manifest]) -> Iterator[dict[str, Any]]:
    """Yield from when on each flag has its events and facts, if some were deleted because of their age."""
    horizons = sorted((each for manifest in manifests for each in manifest.horizons.items()), key=itemgetter(0))
    for flag, of_flag in groupby(horizons, itemgetter(0)):
        mine = [horizon for _, horizon in of_flag]
        times = {name: max(getattr(each, name) for each in mine) or None for name in ("events_since", "facts_since")}
        if any(times.values()):
            yield {"flag_key": flag, **times}
