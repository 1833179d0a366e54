"""The query behind `units_<flag key>`: units, and their metrics as they are defined today.

Facts carry the metrics of their own contract. These are read where the definition has not changed since, which is
faster by far; all others are computed from the stored events. So are metrics on events that name their unit alone,
which no fact has.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import assert_never

from contracts.aggregates import Aggregate, traits
from contracts.flags import ALLOWED_EARLINESS, Contract, Metric
from sinks.formats.tables import EVENTS
from sinks.query.sql_text import literal, no_rows, quoted
from sinks.warehouse.views import relation

_QUERY, _OPEN_UNITS, _BY_UNIT, _BY_TABLE = (
    Template(Path(__file__).with_name(f"{name}.sql").read_text(encoding="utf-8"))
    for name in ("unit_views", "open_units", "unit_events", "unit_tables")
)


@dataclass(frozen=True, slots=True)
class _Column:
    """A metric as a column."""

    name: str
    """Within the query, where no other column has it."""
    title: str
    """In the result."""
    metric: Metric
    carriers: Sequence[str] | None
    """The contracts whose facts carry the metric as it is defined here; None for all."""
    group: int = 0
    """Metrics of one group read events of the same kind of unit, or one table; 0 is for events of the assigned one."""
    is_apart: bool = False
    """Whether facts do not carry the metric."""

    @property
    def is_read(self) -> str:
        """Whether the metric reads an event."""
        named = "guardrail" if self.metric.reads == "guardrail" else "event"
        return f"kind = '{self.metric.reads}' AND {named} = {literal(self.metric.event)}"

    def reading(self, value: str = '"values"[{}]') -> str:
        """Return the value of an event, or of a row of a table, for the metric: NULL if it does not read the event."""
        if self.metric.table:
            return f"{'value' if self.metric.field else '1.0'} AS {self.name}"
        value = "1.0" if self.metric.field is None else value.format(literal(self.metric.field))
        return f"CASE WHEN {self.is_read} THEN {value} END AS {self.name}"

    @property
    def aggregate(self) -> str:
        """The aggregate of a unit's readings in the metric's own window."""
        value = aggregated(self.metric.aggregate, self.name)
        return f"{value} FILTER (event_time < window_start + {_window(self.metric)}) AS {self.name}"

    @property
    def of_fact(self) -> str:
        """The value of a fact."""
        carried = f"metrics[{literal(self.metric.name)}]"
        if self.carriers is None:
            return f"{carried} AS {self.name}"
        is_carried = f"contract_version IN ({', '.join(map(literal, self.carriers)) or 'NULL'})"
        return (
            f"CASE WHEN {is_carried} THEN {carried} ELSE corrections.{self.name} END AS {self.name}, "
            f"{is_carried} OR has_events AS has_{self.name}"
        )

    @property
    def needs_events(self) -> bool:
        """Whether some facts do not carry the metric as it is defined here, so that it needs their events."""
        return self.metric.table is None and (self.is_apart or self.carriers is not None)

    def of_unit(self, *, so_far: bool) -> str:
        """Return the value of a unit, NULL until its own window has ended: early answers are not like late ones.

        With `so_far`, it is there from the first event on where further ones only correct it.
        """
        value = as_counted(self.metric, self.name)
        if so_far and self.metric.missing is None and not traits(self.metric.aggregate).grows:
            return f"{value} AS {self.title}"
        conditions = [has_ended(self.metric)]
        if self.metric.unit:  # others have no value: no exposure names their unit, or an earlier one did
            conditions.append(f"counts_{self.group}")
        if self.needs_events:
            conditions.append(f"has_{'events' if self.is_apart else self.name} IS NOT FALSE")
        value = value if self.metric.missing is None else f"coalesce({value}, {self.metric.missing!r})"
        return f"CASE WHEN {' AND '.join(conditions)} THEN {value} END AS {self.title}"


def aggregated(aggregate: Aggregate, value: str) -> str:
    """Return the aggregate of a column, without rows that have no value; at one time, the greatest is last."""
    match aggregate:
        case "last" | "first":
            sql = f"{'arg_max' if aggregate == 'last' else 'arg_min'}({value}, row(event_time, {value}))"
        case "any" | "happened":
            sql = f"max(({value} > 0)::DOUBLE)"
        case "all":
            sql = f"min(({value} > 0)::DOUBLE)"
        case "sum" | "max" | "min":
            sql = f"{aggregate}({value})"
        case "count":
            sql = f"sum(({value} IS NOT NULL)::DOUBLE)"
        case "mean":
            sql = f"avg({value})"
        case _:
            assert_never(aggregate)
    return sql


def as_counted(metric: Metric, value: str) -> str:
    """Return a unit's aggregate as its metric counts it: for a proportion, what is below 0 is no, and above 1 yes."""
    if metric.kind != "proportion":
        return value
    return (
        f"CASE WHEN {value} < 0 THEN 0 WHEN {value} > 1 THEN 1 ELSE {value} END"  # DuckDB's `greatest` makes 0 of NULL
    )


def open_units_query(attributes: Mapping[str, str] | None = None) -> str:
    """Return the query. `attributes` are those that get a column of their own beside the list of all, with its name."""
    texts = {name: quoted(column) for name, column in (attributes or {}).items()}
    return _OPEN_UNITS.substitute(
        texts="".join(
            f", arg_min_null(source.value_of(attributes, {literal(name)}), event_time) "
            f"FILTER (attributes IS NOT NULL) AS {column}"
            for name, column in texts.items()
        ),
        names="".join(f", begun.{column}" for column in texts.values()),
    )


def names_alone(unit_events: str) -> str:
    """Return a query for kind and name of the events that name their unit alone, given the relation that has them."""
    return f"""
        SELECT kind, CASE kind WHEN 'guardrail' THEN guardrail ELSE event END FROM {unit_events}
        UNION
        FROM source.deleted_names
    """  # noqa: S608 - our own names


def units_query(  # noqa: PLR0913 - each is a question of its own
    flag_key: str,
    versions: Sequence[Contract],
    metrics: Mapping[str, Metric],
    by_unit: Collection[str] = (),
    attributes: Mapping[str, str] | None = None,
    *,
    so_far: bool = False,
) -> str:
    """Return the query of a flag, given all versions of its contract, and its metrics by column.

    `attributes` are those that get a column of their own, with its name, which is faster than to read the map of all.
    `by_unit` are the columns of metrics on events that may name their unit alone. With `so_far`, metrics have values
    before their windows have ended, if those can be compared.
    """
    columns = _columns(versions, metrics, by_unit)
    carried = [column for column in columns if not column.is_apart]
    corrected = [column for column in carried if column.carriers is not None]
    groups = {
        column.group: [each for each in columns if each.is_apart and each.group == column.group]
        for column in columns
        if column.is_apart
    }
    of_lake = [column for column in columns if column.metric.table is None]
    key = literal(flag_key)
    texts = {name: quoted(column) for name, column in (attributes or {}).items()}
    return _QUERY.substitute(
        flag_key=key,
        earliness=ALLOWED_EARLINESS,
        open_units=open_units_query(attributes),
        open_readings=_more(each.reading('source.value_of("values", {})') for each in of_lake),  # a list of entries
        aggregates=_more(each.aggregate for each in of_lake),
        corrected_events="events" if corrected else f"({no_rows(EVENTS)})",  # to list their files takes time
        corrected_readings=_more(each.reading() for each in corrected),
        corrected_aggregates=_more(each.aggregate for each in corrected),
        of_facts=_more(each.of_fact for each in carried)
        + _more(f"attributes[{literal(name)}] AS {column}" for name, column in texts.items()),
        of_open_units=_more(f"answers.{each.name}" for each in carried)
        + _more(f"open.{column}" for column in texts.values()),
        metrics=_more(each.of_unit(so_far=so_far) for each in columns) + _more(texts.values()),
        kept="MATERIALIZED" if groups else "",
        number=", row_number() OVER () AS number" if groups else "",
        by_unit="".join(_by_unit(theirs, key) for theirs in groups.values()),
        joined=" ".join(f"LEFT JOIN by_unit_{group} USING (number)" for group in groups),
    )


def needing_events(versions: Sequence[Contract], metrics: Mapping[str, Metric], by_unit: Collection[str]) -> list[str]:
    """Return the metrics that are computed from stored events, for some units at least; arguments as `units_query`."""
    return [column.metric.name for column in _columns(versions, metrics, by_unit) if column.needs_events]


def _columns(versions: Sequence[Contract], metrics: Mapping[str, Metric], by_unit: Collection[str]) -> list[_Column]:
    sources = [*dict.fromkeys([(None, None), *map(_source, metrics.values())])]
    return [
        _Column(
            f"m{number}",
            quoted(name),
            metric,
            _carriers(metric, versions),
            group := sources.index(_source(metric)),
            is_apart=name in by_unit or group > 0,
        )
        for number, (name, metric) in enumerate(metrics.items())
    ]


def _source(metric: Metric) -> tuple[str | None, str | None]:
    """Return whose events a metric reads, and from which table if not from the lake."""
    return metric.unit, relation(metric) if metric.table else None


def _by_unit(columns: Sequence[_Column], key: str) -> str:
    """Return the part of the query for one group of metrics, which facts do not carry."""
    metric = columns[0].metric
    unit = "unit_id" if metric.unit is None else f"attributes[{literal(metric.unit)}]"
    order = f"PARTITION BY epoch, {unit} ORDER BY window_start, first_windows.unit_id"
    return (_BY_TABLE if metric.table else _BY_UNIT).substitute(
        n=columns[0].group,
        unit=unit,
        is_assigned=metric.unit is None,
        once="" if metric.unit is None else f"QUALIFY row_number() OVER ({order}) = 1",
        flag_key=key,
        relation=relation(metric),
        earliness=ALLOWED_EARLINESS,
        longest=max(each.metric.window_us for each in columns),
        is_read=" OR ".join(dict.fromkeys(each.is_read for each in columns)),
        readings=_more(each.reading() for each in columns),
        names=_more(each.name for each in columns),
        firsts=_more(f'arg_min({each.name}, "offset") AS {each.name}' for each in columns),
        aggregates=_more(each.aggregate for each in columns),
        nothing=", NULL" * len(columns),
    )


def _carriers(metric: Metric, versions: Iterable[Contract]) -> Sequence[str] | None:
    """Return the contracts whose facts carry a metric with the same definition; None for all."""
    same = [each.version for each in versions if any(is_same_question(metric, other) for other in each.fact_metrics)]
    return None if len(same) == len([*versions]) else same


def has_ended(metric: Metric) -> str:
    """Return the condition that the window of a metric has ended for a unit, with all events in it known.

    A table is known up to its newest row, since it may be from last night.
    """
    newest = f"(SELECT max(event_time) FROM {relation(metric)} WHERE event_time <= now())"  # noqa: S608 - our own name
    return f"window_start + {_window(metric)} <= {'known_until' if metric.table is None else newest}"


def _window(metric: Metric) -> str:
    return f"INTERVAL {metric.window_us} MICROSECOND"


def is_same_question(one: Metric, other: Metric) -> bool:
    """Return whether two metrics have the same value for the same events."""
    return all(
        getattr(one, name) == getattr(other, name)
        for name in ("name", "event", "field", "aggregate", "window_us", "reads", "unit", "table")
    )


def _more(expressions: Iterable[str]) -> str:
    return "".join(f", {each}" for each in expressions)
