"""Finds the units to forget by an attribute or by a request's ID, and the units whose IDs only look alike."""

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from contracts.errors import DamagedFile, Fenced
from contracts.events import ANONYMOUS_UNIT_PREFIX
from contracts.wire.forms import standardize
from contracts.wire.surrogates import replace_half_pairs
from sinks.committing.archives import table_files
from sinks.committing.commit import detect_fencing
from sinks.committing.lineage import Lineage, lineages
from sinks.formats.anonymous_units import find_anonymous
from sinks.formats.segments import RESIDUE, SEGMENT, open_segment
from sinks.formats.tables import TABLES, read_table_file
from sinks.maintenance.mentions import MIN_SEARCHED_ID_LENGTH
from sinks.storage import Storage
from unit_metrics.views import read_with_retries

Attribute = tuple[str, str]
"""An attribute's name and value."""

_UNITS: Final = """
WITH attributes AS (
    SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM source.facts
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM events
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM unjoined
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM unit_events
    UNION ALL SELECT unit_id, unnest(attributes, recursive := true) FROM source.segments
)
SELECT DISTINCT unit_id, value FROM attributes
SEMI JOIN wanted ON attributes.key = wanted.key AND lower(attributes.value) = lower(wanted.value)
"""
# Unjoined records of formats 1 and 2 have their attributes only in the raw text.
_RAW_RECORDS: Final = "SELECT unit_id, value FROM unjoined WHERE kind IS NULL"
_FETCH_ROWS: Final = 10_000
_LAST_PART: Final = r"[:/#|][^:/#|]*$"


def units_with_attributes(lake: str, attributes: Collection[Attribute]) -> set[tuple[str, str]]:
    """Return the units that have one of the attributes in any row of the lake, in any capitals, each with its value."""
    if not attributes:
        return set()
    wanted = {(name, value.lower()) for name, value in attributes}

    def search(connection: Any) -> set[tuple[str, str]]:  # noqa: ANN401 - a DuckDB connection
        connection.register("wanted", pa.table([*zip(*attributes, strict=True)], names=["key", "value"]))
        units = set(connection.execute(_UNITS).fetchall())
        connection.execute(_RAW_RECORDS)
        while records := connection.fetchmany(_FETCH_ROWS):
            for unit, text in records:
                units.update((unit, value) for name, value in _attributes_in(text) if (name, value.lower()) in wanted)
        return units

    with read_with_retries(lake, search, flag_views=False) as units:
        return units


def units_in_any_case(storage: Storage, ids: Collection[str]) -> set[str]:
    """Return the unit IDs in the lake that equal one of the IDs if capitals are ignored."""
    wanted = pc.utf8_lower(pa.array([*ids], pa.string()))
    return _select_units(storage, lambda unit_ids: pc.is_in(pc.utf8_lower(unit_ids), wanted))


def requests_of_users(storage: Storage, ids: Collection[str]) -> set[tuple[str, str]]:
    """Return the units of the requests that are named after these users, each with its user.

    A request without a user is a unit of its own, such as `request:ada:3` for Ada's third turn. In any other form, as
    in `request:jo.ada:3` or `request:ada:bob:3`, it may be another person's. So may `request:42:3`.
    """
    users = [user for user in ids if len(user) >= MIN_SEARCHED_ID_LENGTH or not user.isdecimal()]
    stems = pa.array([ANONYMOUS_UNIT_PREFIX + user for user in users], pa.string())

    def is_named_after_user(unit_ids: pa.ChunkedArray) -> pa.ChunkedArray:
        anonymous = pc.if_else(find_anonymous(unit_ids), unit_ids, None)
        return pc.is_in(pc.replace_substring_regex(anonymous, _LAST_PART, ""), stems)

    units = _select_units(storage, is_named_after_user)
    return {(unit, re.sub(_LAST_PART, "", unit).removeprefix(ANONYMOUS_UNIT_PREFIX)) for unit in units}


def _select_units(storage: Storage, is_wanted: Callable[[pa.ChunkedArray], pa.ChunkedArray]) -> set[str]:
    units = set()
    for lineage in lineages(storage):
        with suppress(DamagedFile):  # the removal reports it
            for rows in partition_rows(storage, lineage, lambda _: ["unit_id"]):
                unit_ids = rows["unit_id"].cast(pa.string())
                units.update(unit_ids.filter(is_wanted(unit_ids)).unique().to_pylist())
    return units


def partition_rows(storage: Storage, lineage: Lineage, columns: Callable[[pa.Schema], list[str]]) -> Iterator[pa.Table]:
    """Yield some columns of all files of a partition. It begins again if workers replace a file meanwhile."""
    while (manifest := lineage.newest()) is not None:
        with suppress(Fenced), detect_fencing(storage, manifest):
            for files, schema in ((manifest.segments, SEGMENT), (manifest.residue, RESIDUE)):
                for file in files:
                    yield from open_segment(file, storage.source(file)).tables(columns(schema))
            for table_file in table_files(storage, manifest):
                yield from read_table_file(storage, table_file, columns(TABLES[table_file.table]))
            return


def _attributes_in(text: str) -> Iterator[Attribute]:
    """Yield the attributes in the JSON of a record, as the worker reads them; the event may be in an envelope."""
    with suppress(ValueError, RecursionError):
        # Search every nested object, since any of them may be the event.
        pending = [msgspec.json.decode(replace_half_pairs(text.encode()))]
        while pending:
            if isinstance(body := pending.pop(), dict):
                attributes = standardize("exposure", body)[0].get("attributes")
                if isinstance(attributes, dict):
                    yield from ((name, str(value)) for name, value in attributes.items())
                pending += body.values()
