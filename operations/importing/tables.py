"""Turns each row of a table into an exposure and its outcomes, with IDs that are the same in every import.

SQL parses the cells and builds the events, which is several times faster than mapping each row in Python.
"""
# ruff: noqa: S608 - SQL is composed of our own names, and texts that `literal` escaped

import json
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from contracts.durations import DAY, Instant
from contracts.errors import SettingsError
from contracts.flags import Contract, Metric, unit_kind
from contracts.metrics.unit_options import IMPORTED_HISTORY_ID, IMPORTED_HISTORY_MARK
from contracts.text.one_line import shorten
from contracts.times import format_time, parse_time
from contracts.wire.column_names import call_columns, snake_case
from contracts.wire.columns import Kind
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from contracts.wire.spellings import call_field
from operations.importing.choices import ColumnRole
from operations.importing.columns import TableLayout
from operations.importing.names import NO_FAILURE, measured_before
from operations.importing.spool import EventSpool, SkippedRow
from operations.importing.variations import no_variation_error, variation_sql
from operations.source_files.fields import ATTRIBUTE_PREFIX
from sinks.sql_text import literal
from unit_metrics.files.cells import END_OF_DAY, is_midnight
from unit_metrics.files.delimited import BadRow, BadRowHandler
from unit_metrics.files.sheets import SheetColumn
from unit_metrics.files.text import cite

IMPORTED_OUTCOME: Final = "imported_outcome"

_EXPOSURE: Final = "imported_exposure"
_UNDATED: Final = parse_time("2026-01-01T00:00:00Z")  # fixed, so that a repeated import has the same events

Skip = Callable[[SkippedRow], None]


@dataclass(frozen=True)
class TableImport:
    """The events of one table under one flag file."""

    layout: TableLayout
    contract: Contract
    variations: Mapping[str, str]
    """Maps the names in the table to the flag's variations."""
    attributes: Sequence[str]

    @property
    def has_exposures(self) -> bool:
        """Whether the table gives each row a variation. If not, its rows are outcomes of units exposed elsewhere."""
        return "variation" in self.layout.roles or bool(self.variations)

    @property
    def variation(self) -> str:
        """The SQL for a row's variation, which is NULL if the flag has no variation of that name."""
        return variation_sql(self.layout.variation, self.variations)

    @cached_property
    def metric_columns(self) -> set[str]:
        """The names of the numeric columns that metrics read."""
        return set(filter(None, map(self._column_of, self.contract.outcome_metrics)))

    @cached_property
    def attribute_columns(self) -> dict[str, SheetColumn]:
        """The columns that become attributes, by name: those that --attribute or the flag file refers to."""
        units = filter(None, (metric.unit for metric in self.contract.all_metrics))
        conditions = (condition.field for metric in self.contract.outcome_metrics for condition in metric.where)
        names = {
            snake_case(name): name
            for name in (*self.attributes, *units, *conditions, *(self.contract.attributes or ()))
        }
        return {
            names[snake_case(column.title)]: column
            for column in self.layout.sheet.columns
            if snake_case(column.title) in names
        }

    @property
    def unused_columns(self) -> list[SheetColumn]:
        """The columns that are neither read by a metric nor an attribute."""
        used = {self.layout.numbers[name].parsed.column for name in self.metric_columns}
        used.update(self.attribute_columns.values())
        return [column for column in self.layout.other_columns if column not in used]

    def describe(self) -> Iterator[str]:
        """Yield lines that tell the user how the table is read."""
        roles = self.layout.roles
        options = ", ".join(f"{role} = {parsed.column.title}" for role, parsed in roles.items())
        yield f"Reading {self.layout.sheet.name} for the flag {self.contract.flag_key}: {options or 'no known columns'}"
        if "unit" not in roles:
            yield "  no unit column (--unit): each row is a unit of its own"
        if "time" not in roles:
            yield f"  no time column (--time): all rows are dated {format_time(self._default_time)[:10]}"
        if "variation" not in roles:
            meaning = "the file's name is the variation" if self.has_exposures else "rows are outcomes of known units"
            yield f"  no variation column (--variation): {meaning}"
        if respelt := [f"{cite(name)} is {known}" for name, known in self.variations.items() if name != known]:
            yield f"  variations: {shorten(', '.join(respelt), MAX_MESSAGE_LENGTH)}"
        if unused := [column.title for column in self.unused_columns if column.title]:
            yield f"  unused columns (--metric, --attribute): {shorten(', '.join(unused), MAX_MESSAGE_LENGTH)}"
        without_column = [metric.name for metric in self.contract.outcome_metrics if self._column_of(metric) is None]
        if without_column:
            yield f"  no column for the metrics: {', '.join(without_column)}"
        yield from self._describe_histories()
        if "request" in roles and not any(metric.step_rule for metric in self.contract.outcome_metrics):
            yield "  metrics read each row; to get the cost and latency of whole requests, run evidence init first"

    def spool(self, spool: EventSpool, skip: Skip, lose_cell: BadRowHandler) -> None:
        """Add the events. A row is skipped if its unit, variation or time is bad; a bad number only loses its value."""
        # Rows without a variation are outcomes, which need a unit and a time to find their exposures.
        if not self.has_exposures and not {"unit", "time"} <= self.layout.roles.keys():
            raise no_variation_error(self.layout)

        self._check_event_lists()
        good_row_conditions = [*self._skip_rows(skip)]
        is_good = " AND ".join(["true", *good_row_conditions])
        self._report_bad_cells(is_good, lose_cell)
        self._parse_rows(is_good)
        if self.has_exposures:
            spool.add_query(self._exposures_query())
        for event, fields in self._outcome_fields().items():
            has_outcome = self._has_outcome_sql(event, fields)
            spool.add_query(self._events_query("outcome", event, fields | self._condition_fields(event), has_outcome))
        for number, name in enumerate(self.layout.histories):
            spool.add_query(self._history_query(self._metric_with_history(name), f"h{number}"))
        self.layout.sheet.connection.execute("DROP TABLE parsed")

    def _describe_histories(self) -> Iterator[str]:
        """Offer --before for the columns whose names suggest it, and name its columns that are empty."""
        for title in self.layout.numbers:
            if later := measured_before(title, self.metric_columns):
                option = shlex.join(["--before", f"{later}={title}"])
                yield f"  if {title} is from before the test, {option} narrows the interval"
        for parsed in self.layout.histories.values():
            if not self.layout.sheet.select("line", f"WHERE isfinite({parsed.value}) LIMIT 1"):
                yield f"  no history: the column {cite(parsed.column.title)} of --before has no values"

    @property
    def _default_time(self) -> Instant:
        """The event time of rows without a time: the start of the A/B test, or else a fixed date."""
        return dict(self.contract.states).get("ab", _UNDATED)

    @cached_property
    def _number_columns(self) -> dict[str, str]:
        """Maps each numeric column to its name in the table `parsed`."""
        return {name: f"n{index}" for index, name in enumerate(sorted(self.layout.numbers, key=snake_case))}

    @cached_property
    def _call_columns(self) -> dict[str, str]:
        return call_columns(self.layout.numbers)

    def _column_of(self, metric: Metric) -> str | None:
        """Return the numeric column that has the name of the metric's field, or of the metric, or the same meaning."""
        names = {snake_case(name): name for name in self.layout.numbers}
        by_name = names.get(snake_case(metric.field or metric.event)) or names.get(snake_case(metric.name))
        return by_name or self._call_columns.get(call_field(metric.field) or "")

    def _event_of(self, metric: Metric) -> str:
        """Return the name under which a metric's column is published. Metrics share it, or a row would count twice."""
        readers = Counter(name for other in self.contract.outcome_metrics for name in other.events)
        return next(name for name, _ in readers.most_common() if name in metric.events)

    def _check_event_lists(self) -> None:
        """Raise SettingsError if a metric with a column of its own would read two outcomes of one row."""
        published = self._outcome_fields()
        for metric in self.contract.outcome_metrics:
            names = [name for name in metric.events if name in published]
            if len(names) > 1 and (column := self._column_of(metric)):
                raise SettingsError(
                    f"the column {cite(column)} cannot be divided between {' and '.join(names)}, which {metric.name} "
                    "and other metrics read; keep only a column for each of these events, named as its metric"
                )

    def _metric_with_history(self, name: str) -> Metric:
        """Return the metric that --before names, by its own name or by its column. Raises SettingsError."""
        for metric in self.contract.outcome_metrics:
            is_named = snake_case(name) in {snake_case(metric.name), snake_case(self._column_of(metric) or "")}
            is_one_value = metric.field and metric.aggregate != "count" and not (metric.where or metric.unit)
            if is_named and is_one_value and metric.kind != "quantile":
                return metric
        raise SettingsError(
            f"--before {cite(name)} is no metric of {self.contract.flag_key} that can have a history; name a sum, mean "
            "or proportion of a column, without where or unit"
        )

    def _skip_rows(self, skip: Skip) -> Iterator[str]:
        """Pass each row with a bad unit, time or variation to `skip`, and yield SQL conditions for the good rows."""
        layout = self.layout
        identity_sql = (
            f"{self.variation}, {layout.value('unit')}::VARCHAR, epoch_us({layout.value('time')}::TIMESTAMPTZ)"
        )
        kind: Kind = "exposure" if self.has_exposures else "outcome"
        for role in ("unit", "time", "variation"):
            parsed = layout.roles.get(role)
            if role == "variation" and self.has_exposures:
                cell = layout.variation
                is_bad = f"{self.variation} IS NULL"
            elif parsed is not None:
                cell = parsed.column.cell
                # If all cells fit the column's type, only empty cells are bad, and nothing needs parsing.
                is_bad = f"{parsed.value if parsed.misfits else cell} IS NULL"
            else:
                continue
            for batch in layout.sheet.batches(f"file, line, {cell}::VARCHAR, {identity_sql}", f"WHERE {is_bad}"):
                for file, line, text, *identity in zip(*(column.to_pylist() for column in batch.columns), strict=True):
                    reason = self._explain_bad_value(role, text)
                    skip(SkippedRow(BadRow(file, line, reason), kind, *identity))
            yield f"NOT ({is_bad})"

    def _explain_bad_value(self, role: ColumnRole, text: Any) -> str:  # noqa: ANN401 - a cell, which may be None
        """Say why a row's unit, time or variation is unusable: it is empty, unknown, or cannot be parsed."""
        parsed = self.layout.roles.get(role)
        if parsed is not None and text is None:
            return f"the column {cite(parsed.column.title)} is empty"
        # Only the variation can be bad without having a column: `text` is then the file's name.
        if parsed is None or role == "variation":
            return f"the flag {self.contract.flag_key} has no variation {cite(text)}"
        return parsed.explain_misfit(text)

    def _report_bad_cells(self, is_good: str, lose_cell: BadRowHandler) -> None:
        """Pass each unparsable value of a metric's column to `lose_cell`. `is_good` selects the imported rows."""
        numbers = (self.layout.numbers[name].parsed for name in sorted(self.metric_columns))
        for parsed in (*numbers, *self.layout.histories.values()):
            if not parsed.misfits:
                continue
            cell = parsed.column.cell
            is_lost = f"WHERE {is_good} AND {cell} IS NOT NULL AND {parsed.value} IS NULL"
            for batch in self.layout.sheet.batches(f"file, line, {cell}::VARCHAR", is_lost):
                for file, line, text in zip(*batch.to_pydict().values(), strict=True):
                    lose_cell(BadRow(file, line, parsed.explain_misfit(text)))

    def _parse_rows(self, is_good: str) -> None:
        """Create the table `parsed`, with the typed values and an ID for each row that meets `is_good`.

        Its attributes are in the columns a0, a1, …, and its numbers in n0, n1, …, and its histories in h0, h1, ….
        A row's ID is a hash of its values, plus a counter that distinguishes identical rows of a file.
        """
        layout = self.layout
        failed = f"coalesce(NOT regexp_full_match(lower({layout.value('failed')}), '{NO_FAILURE}'), false)"
        columns = [
            f"{layout.value('unit')}::VARCHAR AS unit",
            f"{layout.variation if self.has_exposures else 'NULL::VARCHAR'} AS named",  # as the table spells it
            f"{self.variation} AS variation",
            f"epoch_us({self._time_sql()}) AS time",
            f"nullif({layout.value('model')}::VARCHAR, {self.variation}) AS model",  # unless it is the variation
            f"{failed} AS failed",
            f"{layout.value('request')}::VARCHAR AS request",
            *(f"{column.text} AS a{index}" for index, column in enumerate(self.attribute_columns.values())),
            *(f"{parsed.value} AS h{index}" for index, parsed in enumerate(layout.histories.values())),
        ]
        content = ["unit", "named", "time"]
        for name, cell in self._number_columns.items():
            # An infinite number counts as missing.
            columns.append(f"nullif(nullif({layout.numbers[name].parsed.value}, 'inf'), '-inf') AS {cell}")
            content.append(f"{literal(snake_case(name))} || '=' || {cell}")
        if "unit" not in layout.roles and not self._has_times_of_day():  # equal rows of two files are different units
            cells = ", ".join(column.cell for column in layout.sheet.columns)
            [(fingerprint,)] = layout.sheet.select(f"sum(md5_number_lower(concat_ws('|', {cells})))")
            content.append(literal(str(fingerprint)))

        layout.sheet.connection.execute(f"""
            CREATE TABLE parsed AS
            SELECT * EXCLUDE (digest),
                digest || '-' || row_number() OVER (PARTITION BY file, digest ORDER BY line) AS row_id
            FROM (
                SELECT *, left(md5(concat_ws('|', {", ".join(content)})), 16) AS digest
                FROM (SELECT file, line, {", ".join(columns)} FROM {layout.sheet.rows} WHERE {is_good})
            )""")

    def _time_sql(self) -> str:
        """Return the SQL for a row's event time.

        If a table has only outcomes and no times of day, use the end of each day. An outcome then comes after an
        exposure of the same day.
        """
        time = self.layout.value("time", f"make_timestamptz({self._default_time})")
        if self.has_exposures or self._has_times_of_day():
            return time
        return f"{time} + {END_OF_DAY}"

    def _has_times_of_day(self) -> bool:
        """Return whether the table has a time column with any time other than midnight."""
        time = self.layout.roles.get("time")
        if time is None:
            return False
        return bool(self.layout.sheet.select("line", f"WHERE NOT {is_midnight(time.column.cell, time.value)} LIMIT 1"))

    def _exposures_query(self) -> str:
        """Return the query of the exposures. They have `modelRoute` and `failed` only if the table has such columns."""
        fields = {f"{ATTRIBUTE_PREFIX}{name}": f"a{index}" for index, name in enumerate(self.attribute_columns)}
        fields["fallbackUsed"] = "false"  # only a slower decoder reads exposures without it
        if "model" in self.layout.roles:
            fields["modelRoute"] = "model"
        if "failed" in self.layout.roles:
            fields["failed"] = "failed"
        unit = self.layout.roles.get("unit")
        kind_of_unit = self.contract.unit or (unit and unit_kind(unit.column.title)) or "row"
        return self._events_query("exposure", _EXPOSURE, fields, "true", assignmentUnit=kind_of_unit)

    def _outcome_fields(self) -> dict[str, dict[str, str]]:
        """Return the numeric fields of each outcome event. Unused columns are kept for metrics that are added later."""
        events: dict[str, dict[str, str]] = {}
        for metric in self.contract.outcome_metrics:
            if name := self._column_of(metric):
                events.setdefault(self._event_of(metric), {})[metric.field or metric.name] = self._number_columns[name]
        for name, cell in self._number_columns.items():
            if name not in self.metric_columns:
                events.setdefault(IMPORTED_OUTCOME, {})[name] = cell

        # The exported tables read a cost only under its standard name, so the event with `cost_usd` gets that too.
        present = {call_field(name) for fields in events.values() for name in fields}
        for standard_name, name in self._call_columns.items():
            if standard_name not in present:
                cell = self._number_columns[name]
                next((fields for fields in events.values() if cell in fields.values()), {})[standard_name] = cell
        return events

    def _condition_fields(self, event: str) -> dict[str, str]:
        """Return the columns that the conditions of an outcome's metrics read, as its attributes."""
        metrics = [metric for metric in self.contract.outcome_metrics if event in metric.events]
        named = {condition.field for metric in metrics for condition in metric.where}
        return {
            f"{ATTRIBUTE_PREFIX}{name}": f"a{index}"
            for index, name in enumerate(self.attribute_columns)
            if name in named
        }

    def _has_outcome_sql(self, event: str, fields: Mapping[str, str]) -> str:
        """Return the SQL condition for the rows that produce this outcome event.

        If a metric counts the event's occurrences, a row with 0 in that metric's column produces no event.
        """
        for metric in self.contract.outcome_metrics:
            if self._event_of(metric) == event and metric.field is None and metric.name in fields:
                return f"{fields[metric.name]} > 0"
        return f"coalesce({', '.join(fields.values())}) IS NOT NULL"

    def _identity_sql(self, event: str) -> str:
        """Return the SQL for an event's ID. One row may give several outcomes, so their IDs depend on their names."""
        if event in {_EXPOSURE, IMPORTED_OUTCOME}:
            return "row_id"
        if "request" in self.layout.roles:  # in the relay's form, which pairs each outcome with its step
            return f"row_id || {literal('#' + event)}"
        return f"row_id || '-' || left(md5({literal(event)}), 8)"

    def _history_query(self, metric: Metric, cell: str) -> str:
        """Return the query of one outcome without a flag for each unit, dated a day before the table."""
        event = literal(metric.event + IMPORTED_HISTORY_MARK + self.contract.flag_key)
        start = f"least({self.contract.live_since or 'NULL'}, (SELECT min(time) FROM parsed))"
        values = {"event": event, "eventId": "identity", "unitId": "unit_id", "timestamp": "moment"}
        return f"""
            SELECT file, line, 'outcome', NULL, {event}, unit_id, time, identity,
                encode({_event_json(values | {metric.field or "": "value"})})
            FROM (
                SELECT min(file) AS file, min(line) AS line, coalesce(unit, row_id) AS unit_id, max({cell}) AS value,
                    {start} - {DAY} AS time, {literal(IMPORTED_HISTORY_ID + metric.name)} AS identity,
                    strftime(make_timestamp({start} - {DAY}), '%Y-%m-%dT%H:%M:%S.%fZ') AS moment
                FROM parsed WHERE isfinite({cell}) GROUP BY unit_id
            )"""

    def _events_query(self, kind: Kind, event: str, fields: Mapping[str, str], condition: str, **constants: str) -> str:
        """Return the query that maps rows to events, as `SpooledEvent`. `fields` maps fields to columns of `parsed`."""
        columns = {**fields, "eventId": "identity", "unitId": "unit_id", "timestamp": "moment"}
        if "request" in self.layout.roles:
            columns.setdefault("userRequestId", "request")
        elif self.has_exposures:  # each row is a request; by time, its outcomes could belong to its neighbours
            columns.setdefault("userRequestId", "row_name")
        constants["event"] = event
        if self.has_exposures:
            columns["variation"] = "variation"
            constants["flagKey"] = self.contract.flag_key

        values = {name: literal(text) for name, text in constants.items()} | columns
        flag_key = literal(self.contract.flag_key) if self.has_exposures else "NULL"
        return f"""
            SELECT file, line, {literal(kind)}, {flag_key}, {literal(event)}, unit_id, time, identity,
                encode({_event_json(values)})
            FROM (
                SELECT *, {self._identity_sql(event)} AS identity, coalesce(unit, row_id) AS unit_id,
                    'row-' || row_id AS row_name,
                    replace(strftime(make_timestamp(time), '%Y-%m-%dT%H:%M:%S.%fZ'), '.000000', '') AS moment
                FROM parsed WHERE {condition}
            )"""


def _event_json(values: Mapping[str, str]) -> str:
    """Return the SQL that builds an event as JSON, given the SQL of each field."""
    fields: dict[str, str] = {}
    attributes: dict[str, str] = {}
    for name, value in values.items():
        target = attributes if name.startswith(ATTRIBUTE_PREFIX) else fields
        target[name.removeprefix(ATTRIBUTE_PREFIX)] = f"to_json({value})"
    if attributes:
        fields["attributes"] = f"nullif({_json_object(attributes)}, '{{}}')"
    return _json_object(fields)


def _json_object(members: Mapping[str, str]) -> str:
    """Return the SQL that builds a JSON object, without the members that are NULL."""
    pairs = ", ".join(f"{literal(json.dumps(name) + ':')} || {value}" for name, value in members.items())
    return f"'{{' || concat_ws(',', {pairs}) || '}}'"
