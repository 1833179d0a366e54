"""Reads from the lake what became of one unit."""

from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import duckdb
import msgspec

from contracts.errors import UnknownUnit
from contracts.partitioners import murmur2_partition
from contracts.times import format_time
from readout.observe.unit.explanations import NO_FLAG
from readout.observe.unit.under_flag import Row, UnitRows, as_assigned_unit, as_other_units
from readout.unit_result import PathOfUnit, RecordOfUnit, UnitUnderFlag
from sinks.committing.contract_store import contract_name, stored_contract
from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage
from unit_metrics.population.history import flag_keys
from unit_metrics.population.progress import Progress, no_progress
from unit_metrics.query.duplicates import UNIT_EVENT_KEY
from unit_metrics.views import query_unit, read_with_retries

_HERE: Final = Path(__file__).parent
_RECORDS: Final = (_HERE / "records.sql").read_text(encoding="utf-8").replace("$unit_event_key", UNIT_EVENT_KEY)
_WINDOWS: Final = (_HERE / "windows.sql").read_text(encoding="utf-8")
_SIMILAR_IDS: Final = """
    WITH units AS (
        SELECT unit_id FROM facts
        UNION
        SELECT unit_id FROM open_events
    )
    SELECT unit_id
    FROM units
    WHERE damerau_levenshtein(lower(unit_id), lower($unit)) <= 2
        OR ends_with(unit_id, $unit)
        OR ends_with($unit, unit_id)
    ORDER BY damerau_levenshtein(unit_id, $unit), unit_id
    LIMIT 3
"""

_ByFlag = dict[str | None, list[Row]]


def read_unit_path(lake: str | Path, unit: str, progress: Progress = no_progress) -> PathOfUnit:
    """Return all that the lake knows of a unit, by flag. Raises UnknownUnit, and the errors of `connect`."""
    progress("Finding records", None)
    by_flag, windows, flags_with_other_units = query_unit(lake, partial(_find_unit, unit), unit)
    flags: list[UnitUnderFlag] = []
    # Finding a customer takes a pass over a flag's events, so it is done only if the ID may be a customer's.
    without_flag = [row for row in next(iter(by_flag.values()), []) if row["fate"] == "by_unit"]
    for key in flags_with_other_units if without_flag or by_flag.keys() <= {None} else ():
        read = partial(as_other_units, UnitRows(unit, key, by_flag.get(key, without_flag)), progress)
        with read_with_retries(lake, read, flag=key, flag_views=False) as results:
            flags += results
    as_other = {under.flag_key for under in flags}

    if flags:  # these results already show the unit's events without a flag
        rest = [row for row in by_flag.pop(None, []) if row["fate"] != "by_unit"]
        by_flag |= {None: rest} if rest else {}

    for flag_key, rows in by_flag.items():
        if flag_key is None:
            records = msgspec.convert(rows, list[RecordOfUnit])
            flags.append(UnitUnderFlag(flag_key=None, counts_as=None, why=NO_FLAG, records=records))
            continue
        unit_rows = UnitRows(unit, flag_key, rows, [window for window in windows if window["flag_key"] == flag_key])
        with read_with_retries(
            lake, partial(as_assigned_unit, unit_rows, progress), flag=flag_key, flag_views=False
        ) as under:
            if under.windows or under.counts_as or flag_key not in as_other:
                flags.append(under)

    if not flags:
        raise UnknownUnit(explain_unknown_unit(lake, unit))
    return PathOfUnit(unit_id=unit, flags=flags)


def _find_unit(unit: str, connection: duckdb.DuckDBPyConnection) -> tuple[_ByFlag, list[Row], list[str]]:
    """Return the unit's records by flag, its windows, and the flags that have a metric per customer or similar."""
    texts = connection.sql(
        "SELECT DISTINCT ON (flag_key) contract_version, text FROM source.contracts ORDER BY flag_key, rowid DESC"
    )
    contracts = (stored_contract(contract_name(version), text.encode()) for version, text in texts.fetchall())
    with_other_units = [
        contract.flag_key for contract in contracts if any(metric.unit for metric in contract.all_metrics)
    ]
    records, windows = (_rows(connection, query, unit=unit) for query in (_RECORDS, _WINDOWS))
    return _records_by_flag(records, windows, flag_keys(connection)), windows, with_other_units


def _records_by_flag(records: Sequence[Row], windows: Sequence[Row], known: Collection[str]) -> _ByFlag:
    keys = sorted({row["flag_key"] for row in (*records, *windows)}.intersection(known))

    by_flag: _ByFlag = {key: [] for key in keys}
    for row in records:
        record_flags: Sequence[str | None] = [None]
        if row["flag_key"] in known:
            record_flags = [row["flag_key"]]
        elif row["fate"] == "by_unit" or len(keys) == 1:  # counts for all flags, or probably belongs to the only flag
            record_flags = keys or [None]
        for key in record_flags:
            by_flag.setdefault(key, []).append(row)
    return by_flag


def explain_unknown_unit(lake: str | Path, unit: str) -> str:
    """Say why the lake has no record of a unit: the lake is empty, its partition is unread, or the ID is misspelt."""
    manifests = newest_manifests(open_storage(str(lake)))
    topics = [topic for manifest in manifests for topic in manifest.topics.values()]
    nothing = f"the lake has no record of {unit}"
    if not any(topic.next_offset > topic.first_offset for topic in topics):
        return f"{nothing}, nor of any other unit yet; see: evidence status"
    partition = int(murmur2_partition([unit], max(topic.partitions for topic in topics))[0])
    if partition not in {manifest.partition for manifest in manifests}:
        return f"{nothing}: its partition, {partition}, has no checkpoint yet; see: evidence status"
    with read_with_retries(
        lake, lambda connection: _rows(connection, _SIMILAR_IDS, unit=unit), flag_views=False
    ) as alike:
        if alike:
            return f"{nothing}; similar IDs: {', '.join(row['unit_id'] for row in alike)}"
    since = max((horizon.events_since for manifest in manifests for horizon in manifest.horizons.values()), default=0)
    old = f", unless it is from before {format_time(since)[:10]}: older records were deleted" if since else ""
    return f"{nothing}; check the ID{old}"


def _rows(connection: duckdb.DuckDBPyConnection, query: str, **parameters: str) -> list[Row]:
    """Return the rows of a query by column name."""
    table = connection.sql(query, params=parameters or None).to_arrow_table()
    return table.to_pylist(maps_as_pydicts="strict")  # type: ignore[no-any-return]
