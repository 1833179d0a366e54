"""Reads from the lake what became of one unit."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

import duckdb
import msgspec

from contracts.errors import UnknownUnit
from contracts.flags import Metric
from contracts.placement import murmur2_partition
from contracts.times import format_time, to_datetime
from readout.observed import ordered
from readout.unit.entry import UnitEntry
from readout.unit.result import MetricOfUnit, PathOfUnit, RecordOfUnit, UnderFlag, Window
from readout.unit.words import CAVEATS, NO_FLAG, OUTAGE, as_other_unit, caveats, why_not
from sinks.committing.contract_store import contract_name, stored_contract
from sinks.committing.lineage import newest_manifests
from sinks.population.history import History, flag_keys
from sinks.query.duplicates import UNIT_EVENT_KEY
from sinks.query.session import configure_for_entries
from sinks.storage import open_storage
from sinks.views import query_unit, reading

_HERE: Final = Path(__file__).parent
_RECORDS: Final = (_HERE / "records.sql").read_text(encoding="utf-8").replace("$unit_event_key", UNIT_EVENT_KEY)
_WINDOWS: Final = (_HERE / "windows.sql").read_text(encoding="utf-8")
_ALIKE: Final = """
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

Row = Mapping[str, Any]


def path_of(lake: str | Path, unit: str) -> PathOfUnit:
    """Return all that the lake knows of a unit, by flag. Raises UnknownUnit, and what `connect` raises."""
    by_flag, flags_with_other_units = query_unit(lake, partial(_find_unit, unit), unit)
    flags: list[UnderFlag] = []
    # It takes a pass over a flag's events to find a customer, so only an ID that may be one is looked for.
    without_flag = [row for row in next(iter(by_flag.values()), []) if row["fate"] == "by_unit"]
    for key in flags_with_other_units if without_flag or by_flag.keys() <= {None} else ():
        read = partial(_as_other_unit, unit, key, by_flag.get(key, without_flag))
        with reading(lake, read, flag=key, flag_views=False) as own:
            flags += own
    as_other = {under.flag_key for under in flags}

    if flags:  # its events without a flag are shown there
        rest = [row for row in by_flag.pop(None, []) if row["fate"] != "by_unit"]
        by_flag |= {None: rest} if rest else {}

    for flag_key, rows in by_flag.items():
        if flag_key is None:
            records = msgspec.convert(rows, list[RecordOfUnit])
            flags.append(UnderFlag(flag_key=None, counts_as=None, why=NO_FLAG, records=records))
            continue
        with reading(lake, partial(_under_flag, unit, flag_key, rows), flag=flag_key, flag_views=False) as under:
            if under.windows or under.counts_as or flag_key not in as_other:
                flags.append(under)

    if not flags:
        raise UnknownUnit(about_unknown(lake, unit))
    return PathOfUnit(unit_id=unit, flags=flags)


def _find_unit(unit: str, connection: duckdb.DuckDBPyConnection) -> tuple[dict[str | None, list[Row]], list[str]]:
    """Return the unit's records by flag, and the flags with a metric on another unit than they assign."""
    texts = connection.sql(
        "SELECT DISTINCT ON (flag_key) contract_version, text FROM source.contracts ORDER BY flag_key, rowid DESC"
    )
    contracts = (stored_contract(contract_name(version), text.encode()) for version, text in texts.fetchall())
    with_other_units = [each.flag_key for each in contracts if any(metric.unit for metric in each.all_metrics)]
    return _records_by_flag(unit, connection), with_other_units


def _as_other_unit(
    unit: str, flag_key: str, rows: Sequence[Row], connection: duckdb.DuckDBPyConnection
) -> list[UnderFlag]:
    """Return how an ID counts as the unit of some metrics, such as a customer; nothing if no exposure names it so."""
    configure_for_entries(connection)
    history = History.read(connection, flag_key)
    metrics = [metric for metric in ordered(history.contract) if isinstance(metric, Metric) and metric.unit]
    records = msgspec.convert(rows, list[RecordOfUnit])

    found = []
    for attribute in dict.fromkeys(metric.unit for metric in metrics):
        entry = UnitEntry.read(connection, history, unit, attribute)
        if entry.variation is not None:
            kept = [row for row in rows if row["fate"] == "by_unit" and not entry.is_left_out(row["time"])]
            under = UnderFlag(
                flag_key=flag_key,
                counts_as=entry.variation,
                why=as_other_unit(attribute or "", entry.assigned_id, entry.entered_at),
                metrics=[_metric_of_unit(metric, entry, kept) for metric in metrics if metric.unit == attribute],
                records=records,
            )
            found.append(under)
        elif exposed_at := entry.first_exposure:
            why = entry.reason_against(exposed_at)
            found.append(UnderFlag(flag_key=flag_key, counts_as=None, why=why, records=records))
    return found


def _records_by_flag(unit: str, connection: duckdb.DuckDBPyConnection) -> dict[str | None, list[Row]]:
    records = _rows(connection, _RECORDS, unit=unit)
    facts = _rows(connection, "SELECT DISTINCT flag_key FROM source.facts WHERE unit_id = $unit", unit=unit)
    known = flag_keys(connection)
    keys = sorted({row["flag_key"] for row in (*records, *facts)}.intersection(known))

    by_flag: dict[str | None, list[Row]] = {key: [] for key in keys}
    for row in records:
        under: Sequence[str | None] = [None]
        if row["flag_key"] in known:
            under = [row["flag_key"]]
        elif row["fate"] == "by_unit" or len(keys) == 1:  # counts for all, or most likely belongs to the only one
            under = keys or [None]
        for key in under:
            by_flag.setdefault(key, []).append(row)
    return by_flag


def _under_flag(unit: str, flag_key: str, rows: Sequence[Row], connection: duckdb.DuckDBPyConnection) -> UnderFlag:
    records = msgspec.convert(rows, list[RecordOfUnit])
    windows = _rows(connection, _WINDOWS, unit=unit)
    configure_for_entries(connection)
    history = History.read(connection, flag_key)
    lengths = {each.contract.version: _span(each.contract.window_us) for each in history.versions}
    ends = [row["end"] or row["start"] + lengths[row["contract_version"]] for row in windows]
    found = [msgspec.convert({**row, "end": end}, Window) for row, end in zip(windows, ends, strict=True)]

    entry = UnitEntry.read(connection, history, unit)
    if entry.variation is None:
        why = why_not(found, records, entry.reason_against)
        return UnderFlag(flag_key=flag_key, counts_as=None, why=why, windows=found, records=records)

    events_since = to_datetime(entry.population.horizon.events_since)
    answered = entry.has("answered") or any((each.fate, each.kind) == ("by_unit", "outcome") for each in records)
    is_open = entry.entered_at + _span(history.contract.window_us) > entry.known_until
    incidents = [text for mark, text in CAVEATS.items() if entry.has(mark)]
    kept = [row for row in rows if not entry.is_left_out(row["time"])]
    if len(kept) < len(rows):
        incidents.append(OUTAGE)
    metrics = [metric for metric in ordered(history.contract) if isinstance(metric, Metric)]
    return UnderFlag(
        flag_key=flag_key,
        counts_as=entry.variation,
        why=caveats(
            incidents,
            entry.variation,
            answered=answered,
            is_open=is_open,
            events_since=events_since if entry.entered_at < events_since else None,
        ),
        windows=found,
        metrics=[_metric_of_unit(metric, entry, kept) for metric in metrics],
        records=records,
    )


def _metric_of_unit(metric: Metric, entry: UnitEntry, rows: Sequence[Row]) -> MetricOfUnit:
    value, is_known = entry.value(metric)
    exposed = {row["variation"] for row in rows if row["kind"] == "exposure" and row["fate"] != "refused"}
    read = [row for row in rows if row["variation"] in {None, *exposed} and _reads(metric, row, entry.entered_at)]
    if metric.unit != entry.population.only_of:  # it reads the records of the unit's customer, for example
        read = []
    horizon = entry.population.horizon
    return MetricOfUnit(
        name=metric.name,
        kind=metric.kind,
        unit=metric.unit,
        value=value,
        known=entry.entered_at + _span(metric.window_us),
        is_known=is_known,
        problem=horizon.unread.get(metric.name),
        records=[msgspec.convert(row, RecordOfUnit).place for row in _decisive(metric, read)],
        is_deleted=entry.entered_at < to_datetime(horizon.events_since) and value is None and metric.table is None,
        measured_in=metric.measured_in,
    )


def _reads(metric: Metric, row: Row, entered_at: datetime) -> bool:
    """Return whether a metric reads a record of the unit."""
    named = row["guardrail"] if metric.reads == "guardrail" else row["event"]
    return (
        row["is_counted"]
        and (row["kind"], named) == (metric.reads, metric.event)
        and _span(metric.least_age) <= row["time"] - entered_at < _span(metric.window_us)
        and (metric.field is None or metric.field in (row["values"] or {}))
        and all(condition.holds(*_fields_of(row)) for condition in metric.where)
    )


def _fields_of(row: Row) -> tuple[dict[str, str], dict[str, float]]:
    """Return the texts and the numbers of a record that a condition may name."""
    texts = dict(row["attributes"] or {})
    numbers = dict(row["values"] or {})
    if row["severity"] is not None:
        texts["severity"] = row["severity"]
    if row["confirmed"] is not None:
        numbers["confirmed"] = float(row["confirmed"])
    return texts, numbers


def _decisive(metric: Metric, rows: Sequence[Row]) -> Sequence[Row]:
    """Return the records that the value is from: one of them, unless it is computed from all."""

    def value(row: Row) -> float:
        return 1.0 if metric.field is None else float(row["values"][metric.field])

    if len(rows) < 2:  # noqa: PLR2004
        return rows
    match metric.aggregate:
        case "last":
            return [max(rows, key=lambda row: (row["time"], row["tiebreak"]))]
        case "first":
            return [min(rows, key=lambda row: (row["time"], row["tiebreak"]))]
        case "any" | "happened" | "max":
            return [max(rows, key=value)]
        case "all" | "min":
            return [min(rows, key=value)]
        case "sum" | "mean" | "count":
            return rows


def about_unknown(lake: str | Path, unit: str) -> str:
    """Say why the lake has no record of a unit: nothing was read yet, its partition was not, or the ID is misspelt."""
    manifests = newest_manifests(open_storage(str(lake)))
    topics = [topic for each in manifests for topic in each.topics.values()]
    nothing = f"the lake has no record of {unit}"
    if not any(topic.next_offset > topic.first_offset for topic in topics):
        return f"{nothing}, nor of any other unit yet; see: evidence status"
    partition = int(murmur2_partition([unit], max(topic.partitions for topic in topics))[0])
    if partition not in {each.partition for each in manifests}:
        return f"{nothing}: its partition, {partition}, has no checkpoint yet; see: evidence status"
    with reading(lake, lambda connection: _rows(connection, _ALIKE, unit=unit), flag_views=False) as alike:
        if alike:
            return f"{nothing}; similar ones: {', '.join(row['unit_id'] for row in alike)}"
    since = max((horizon.events_since for each in manifests for horizon in each.horizons.values()), default=0)
    old = f", unless it is from before {format_time(since)[:10]}: older records were deleted" if since else ""
    return f"{nothing}; check the ID{old}"


def _rows(connection: duckdb.DuckDBPyConnection, query: str, **parameters: str) -> list[Row]:
    """Return the rows of a query by column name."""
    found = connection.sql(query, params=parameters or None).to_arrow_table()
    return found.to_pylist(maps_as_pydicts="strict")  # type: ignore[no-any-return]


def _span(microseconds: int) -> timedelta:
    return timedelta(microseconds=microseconds)
