"""Turns each row of a table into an exposure and its outcomes, with IDs that are the same in every import."""
# ruff: noqa: S608 - SQL is composed of our own names, and texts that `literal` escaped

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from contracts.errors import UnreadableTable
from contracts.flags import DIMENSIONS, Contract, Metric, serving, unit_kind
from contracts.limits import MESSAGE_LENGTH
from contracts.text import shortened
from contracts.times import format_time, parse_time
from operations.importing.columns import TableLayout, snake_case
from operations.importing.spool import Spool
from operations.importing.starter import MOST_VARIATIONS, Profile
from sinks.files.cells import END_OF_DAY, is_midnight
from sinks.files.delimited import BadRow, Reject
from sinks.files.sheets import Column
from sinks.files.text import cite
from sinks.query.sql_text import literal

OUTCOME: Final = "imported_outcome"

_EXPOSURE: Final = "imported_exposure"
_UNDATED: Final = parse_time("2026-01-01T00:00:00Z")  # fixed, so that a repeated import has the same events
_NO_FAILURE: Final = "0|false|f|no|n|ok|success|2[0-9][0-9]"
_MOST_NAMES: Final = 1_000


def profile_tables(layouts: Sequence[TableLayout]) -> Profile:
    profile = Profile()
    for layout in layouts:
        sheet = layout.sheet
        profile.variations.update(_variation_names(layout, MOST_VARIATIONS + 1))
        for title, number in layout.numbers.items():
            [(is_binary,)] = sheet.select(f"bool_and({number.value} IN (0, 1))")
            profile.note_field(OUTCOME, title, is_binary=bool(is_binary))

        if {"unit", "time"} <= layout.roles.keys():
            times = (
                f"(SELECT {layout.value('unit')} AS unit, epoch_us({layout.value('time')}) AS time FROM {sheet.rows})"
            )
            spans = f"(SELECT max(time) - min(time) AS span FROM {times} WHERE unit IS NOT NULL GROUP BY unit)"
            [(span,)] = replace(sheet, rows=spans).select("max(span)")
            profile.span = max(profile.span, span or 0)

    if len(profile.variations) == 1 and "variation" not in layouts[0].roles:
        raise _no_variation(layouts[0])
    return profile


def outcome_metrics(contract: Contract) -> list[Metric]:
    return [metric for metric in contract.all_metrics if isinstance(metric, Metric) and metric.reads == "outcome"]


@dataclass(frozen=True)
class TableImport:
    """The events of one table under one flag file."""

    layout: TableLayout
    contract: Contract
    attributes: Sequence[str]

    def describe(self) -> Iterator[str]:
        """Say how the table is read."""
        roles = self.layout.roles
        options = ", ".join(f"{role} = {reading.column.title}" for role, reading in roles.items())
        yield f"Reading {self.layout.sheet.name} for the flag {self.contract.flag_key}: {options or 'no known columns'}"
        if "unit" not in roles:
            yield "  no unit column (--unit): each row is a unit of its own"
        if "time" not in roles:
            yield f"  no time column (--time): all rows are dated {format_time(self._default_time)[:10]}"
        if "variation" not in roles:
            meaning = "the file's name is the variation" if self._is_exposed else "rows are outcomes of known units"
            yield f"  no variation column (--variation): {meaning}"
        used = {reading.column for reading in (*roles.values(), *self.layout.numbers.values())}
        used.update(self._attribute_columns().values())
        if ignored := [column.title for column in self.layout.sheet.columns if column.title and column not in used]:
            yield f"  ignored columns (--metric, --attribute): {shortened(', '.join(ignored), MESSAGE_LENGTH)}"
        if unfed := [metric.name for metric in outcome_metrics(self.contract) if self._column_of(metric) is None]:
            yield f"  no column for the metrics: {', '.join(unfed)}"

    def spool(self, spool: Spool, reject: Reject) -> None:
        if not self._is_exposed and not {"unit", "time"} <= self.layout.roles.keys():
            raise _no_variation(self.layout)

        self._parse_rows(" AND ".join(["true", *self._check_cells(reject)]))
        if self._is_exposed:
            spool.add_query(self._events("exposure", _EXPOSURE, self._exposure_fields()))
        for event, fields in self._outcome_fields().items():
            spool.add_query(f"{self._events('outcome', event, fields)} WHERE {self._happened(event, fields)}")
        self.layout.sheet.connection.execute("DROP TABLE parsed")

    @cached_property
    def _variations(self) -> dict[str, str]:
        """The flag's variations by the names in the table, which may be what a variation serves."""
        routes = self.contract.variations
        variations = {}
        for name in _variation_names(self.layout, _MOST_NAMES):
            by_model = [key for key, route in routes.items() if route.model_pattern and route.accepts_model(name)]
            matches = [name] if name in routes else serving(self.contract, name) or by_model
            if len(matches) == 1:
                variations[name] = matches[0]
        return variations

    @property
    def _is_exposed(self) -> bool:
        return "variation" in self.layout.roles or bool(self._variations)

    @property
    def _default_time(self) -> int:
        return dict(self.contract.states).get("ab", _UNDATED)

    def _column_of(self, metric: Metric) -> str | None:
        """Return the number that a metric reads: in the column named as its field, or else as the metric."""
        cells = {snake_case(title): number.column.cell for title, number in self.layout.numbers.items()}
        return cells.get(snake_case(metric.field or metric.event)) or cells.get(snake_case(metric.name))

    def _check_cells(self, reject: Reject) -> Iterator[str]:
        """Report the bad rows, and yield conditions that exclude them."""
        read = {*map(self._column_of, outcome_metrics(self.contract))}
        required = [reading for role, reading in self.layout.roles.items() if role in {"unit", "variation", "time"}]
        numbers = [number for number in self.layout.numbers.values() if number.column.cell in read and number.misfits]

        for reading in (*required, *numbers):
            cell = reading.column.cell
            is_bad = f"{reading.value if reading.misfits else cell} IS NULL"
            if reading in numbers:
                is_bad += f" AND {cell} IS NOT NULL"
            empty = f"the column {cite(reading.column.title)} is empty"
            for batch in self.layout.sheet.batches(f"file, line, {cell}::VARCHAR", f"WHERE {is_bad}"):
                for file, line, text in zip(*batch.to_pydict().values(), strict=True):
                    reject(BadRow(file, line, empty if text is None else reading.complaint(text)))
            yield f"NOT ({is_bad})"

    def _parse_rows(self, is_good: str) -> None:
        """Create the table `parsed`. A row's ID is a hash of its values, numbered among equal rows of its file."""
        layout = self.layout
        numbers = sorted(layout.numbers.values(), key=lambda number: snake_case(number.column.title))
        columns = [
            f"{layout.value('unit')}::VARCHAR AS unit",
            f"{layout.variation if self._is_exposed else 'NULL::VARCHAR'} AS named",
            f"epoch_us({self._time()}) AS time",
            f"{layout.value('model')}::VARCHAR AS model",
            f"NOT regexp_full_match(lower({layout.value('failed')}), '{_NO_FAILURE}') AS failed",
            f"{self._attributes()} AS attributes",
            *(f"nullif(nullif({number.value}, 'inf'), '-inf') AS {number.column.cell}" for number in numbers),
        ]
        content = ["unit", "named", "time"]
        content += [f"{literal(snake_case(number.column.title))} || '=' || {number.column.cell}" for number in numbers]
        if "unit" not in layout.roles and not self._has_times_of_day():  # equal rows of two files are different units
            cells = ", ".join(column.cell for column in layout.sheet.columns)
            [(fingerprint,)] = layout.sheet.select(f"sum(md5_number_lower(concat_ws('|', {cells})))")
            content.append(literal(str(fingerprint)))

        layout.sheet.connection.execute(f"""
            CREATE TABLE parsed AS
            SELECT * EXCLUDE (digest),
                digest || '-' || row_number() OVER (PARTITION BY file, digest ORDER BY line) AS row_id,
                coalesce({_lookup("named", self._variations)}, named) AS variation
            FROM (
                SELECT *, left(md5(concat_ws('|', {", ".join(content)})), 16) AS digest
                FROM (SELECT file, line, {", ".join(columns)} FROM {layout.sheet.rows} WHERE {is_good})
            )""")

    def _time(self) -> str:
        """Return a row's time. The date of a separate outcome counts as its end, so that it follows its exposure."""
        time = self.layout.value("time", f"make_timestamptz({self._default_time})")
        if self._is_exposed or self._has_times_of_day():
            return time
        return f"{time} + {END_OF_DAY}"

    def _has_times_of_day(self) -> bool:
        time = self.layout.roles.get("time")
        if time is None:
            return False
        return bool(self.layout.sheet.select("line", f"WHERE NOT {is_midnight(time.column.cell, time.value)} LIMIT 1"))

    def _attribute_columns(self) -> dict[str, Column]:
        units = filter(None, (metric.unit for metric in self.contract.all_metrics))
        names = {snake_case(name): name for name in (*self.attributes, *units, *(self.contract.attributes or ()))}
        columns = {}
        for column in self.layout.sheet.columns:
            if name := names.get(snake_case(column.title)):
                columns[name] = column
        return columns

    def _attributes(self) -> str:
        cells = {name: f"{column.cell}::VARCHAR" for name, column in self._attribute_columns().items()}
        return f"json_merge_patch('{{}}', {_json(cells)})" if cells else "NULL::JSON"  # without the empty ones

    def _exposure_fields(self) -> dict[str, str]:
        """Return what ran: the flag file's route, unless a column names the model."""
        unit = self.layout.roles.get("unit")
        kind_of_unit = self.contract.unit or (unit and unit_kind(unit.column.title)) or "row"
        fields = {
            "assignmentUnit": literal(kind_of_unit),
            "fallbackUsed": "false",
            "failed": "failed",
            "attributes": "attributes",
        }
        for dimension, wire_name in DIMENSIONS.items():
            planned = {name: getattr(route, dimension) for name, route in self.contract.variations.items()}
            fields[wire_name] = f"coalesce({_lookup('variation', planned)}, 'none')"
        fields["modelRoute"] = f"coalesce(nullif(model, variation), {fields['modelRoute']})"
        return fields

    def _outcome_fields(self) -> dict[str, dict[str, str]]:
        """Return the numbers of each outcome. Those that no metric reads are kept for metrics that are added later."""
        events: dict[str, dict[str, str]] = {}
        unread = {number.column.cell: title for title, number in self.layout.numbers.items()}
        for metric in outcome_metrics(self.contract):
            if cell := self._column_of(metric):
                events.setdefault(metric.event, {})[metric.field or metric.name] = cell
                unread.pop(cell, None)
        for cell, title in unread.items():
            events.setdefault(OUTCOME, {})[title] = cell
        return events

    def _happened(self, event: str, fields: Mapping[str, str]) -> str:
        """Return which rows have an outcome. Where a metric counts the event itself, 0 means that there was none."""
        for metric in outcome_metrics(self.contract):
            if metric.event == event and metric.field is None and metric.name in fields:
                return f"{fields[metric.name]} > 0"
        return f"coalesce({', '.join(fields.values())}) IS NOT NULL"

    def _events(self, kind: str, event: str, fields: Mapping[str, str]) -> str:
        flag_key = literal(self.contract.flag_key) if self._is_exposed else "NULL"
        event_id = "row_id" if event in {_EXPOSURE, OUTCOME} else f"row_id || '-' || left(md5({literal(event)}), 8)"
        body = {
            "event": literal(event),
            "eventId": "identity",
            "flagKey": flag_key,
            "unitId": "unit_id",
            "variation": "variation",
            "timestamp": "strftime(make_timestamp(time), '%Y-%m-%dT%H:%M:%S.%fZ')",
        }
        return f"""
            SELECT file, line, '{kind}' AS kind, {flag_key} AS flag_key, coalesce(unit, row_id) AS unit_id, time,
                {event_id} AS identity, {_json({**fields, **body})} AS value
            FROM parsed"""


def _variation_names(layout: TableLayout, most: int) -> list[str]:
    """Return the most frequent names, among rows that have a unit and a time: a row of totals has none."""
    cells = [reading.column.cell for role, reading in layout.roles.items() if role in {"unit", "time"}]
    is_complete = " AND ".join(f"{cell} IS NOT NULL" for cell in ("name", *cells))
    clauses = f"WHERE {is_complete} GROUP BY name ORDER BY count(*) DESC LIMIT {most}"
    return [name for (name,) in layout.sheet.select(f"{layout.variation} AS name", clauses)]


def _no_variation(layout: TableLayout) -> UnreadableTable:
    titles = shortened(", ".join(column.title for column in layout.sheet.columns), MESSAGE_LENGTH)
    fix = "name it with --variation, or import one file per variation"
    return UnreadableTable(f"{layout.sheet.name} has no column for the variation among: {titles}; {fix}")


def _lookup(column: str, values: Mapping[str, str | None]) -> str:
    cases = [f"WHEN {literal(key)} THEN {literal(value)}" for key, value in values.items() if value]
    return f"CASE {column} {' '.join(cases)} END" if cases else "NULL"


def _json(fields: Mapping[str, str]) -> str:
    return f"json_object({', '.join(f'{literal(name)}, {value}' for name, value in fields.items())})"
