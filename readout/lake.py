"""Reads from the lake what a readout is computed from. `readout.population` has the part about units and metrics."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import duckdb

from contracts.flags import Metric, Ratio
from contracts.times import to_datetime
from readout.format import day, label, listed
from readout.observed import INCIDENTS, LATELY, MANY, Checkpoints, Observed, SignalSeen, ordered
from readout.population import Population
from signals.signal import Signal
from signals.store import SignalStore
from sinks.query.flag_views import metric_columns, view_name
from sinks.query.sql_text import quoted
from sinks.query.unit_views import is_same_question
from sinks.storage import open_storage
from sinks.views import reading, unaccounted
from sinks.warehouse.views import unmatched

_DAY: Final = timedelta(days=1)

_MEMORY: Final = "1200MB"
"""What DuckDB may use before it spills to disk."""

_LOST: Final = """
    SELECT flag_key, variation, reason FROM refused WHERE flag_key IS NOT NULL AND reason <> 'rerouted'
    UNION ALL
    SELECT flag_key, variation, reason FROM unjoined WHERE reason IN ('late', 'no_exposure')
"""
"""A row is a record that became a dead letter and names a flag."""


def observe(
    lake: str | Path,
    flag_key: str,
    now: datetime,
    state: Checkpoints | None = None,
    *,
    experiment: str | None = None,  # noqa: ARG001
) -> Observed:
    """Return what the lake knows of a flag's test; with a `state`, by the facts of then.

    Raises UnknownFlag if the lake does not know the flag, and what `connect` raises.
    """

    def read(connection: duckdb.DuckDBPyConnection) -> Observed:
        signals = SignalStore(open_storage(str(lake))).all(flag_key)
        return observed_in(connection, signals, flag_key, now, state)

    with reading(lake, read, state.checkpoints if state else None, flag=flag_key, flag_views=False) as observed:
        return observed


def observed_in(
    connection: duckdb.DuckDBPyConnection,
    signals: Sequence[Signal],
    flag_key: str,
    now: datetime,
    state: Checkpoints | None = None,
) -> Observed:
    """Return the same from a connection to the lake. `signals` are those of all flags, oldest first."""
    connection.execute(f"SET memory_limit = '{_MEMORY}'")
    now = state.as_of if state else now
    population = Population.read(connection, flag_key, state)
    metrics = ordered(population.contract)
    first, last = population.span()
    samples = {each.name: population.samples(each) for each in metrics}
    trends = {each.name: population.trend(each, first, last) for each in metrics} if first and last else {}
    unread = dict(population.unread)
    for metric in metrics:
        of = samples[metric.name].values()
        is_silent = not any(each.read for each in of) and sum(each.units for each in of) >= MANY
        if isinstance(metric, Metric) and metric.table and metric.name not in unread and is_silent:
            unread[metric.name] = unmatched(connection, metric)
    units_of_metrics = {each.unit for each in metrics}  # attributes that name a unit are no segments
    return Observed(
        flag_key=flag_key,
        epoch=population.epoch,
        as_of=now.astimezone(UTC),
        contract=population.contract.text,
        chosen_later=_chosen_later(population, metrics),
        units=population.counts(),
        lately=population.counts(f"window_start >= '{last - LATELY}'::TIMESTAMPTZ") if last else {},
        first=first,
        last=last,
        metrics=samples,
        clean=population.samples(metrics[0], clean=True) if metrics else {},
        trend={name: points for name, (points, _) in trends.items()},
        stopped={name: since for name, (_, since) in trends.items() if since},
        segments=[
            segment
            for name in population.attributes
            if name not in units_of_metrics
            for segment in population.segments(metrics[0], name)
        ],
        marks={mark: population.counts(mark) for mark in ("answered", *INCIDENTS.values())},
        refused=state.refused if state else _refused(connection, flag_key),
        unaccounted=state.unaccounted if state else unaccounted(connection),
        signals=[*_seen(signals, flag_key, now)],
        sql=_sql(population, metrics),
        deleted=[*_deleted(population, first)],
        unread={each.name: why for each in metrics for part in each.parts if (why := unread.get(part.name))},
    )


def dead_letters(connection: duckdb.DuckDBPyConnection) -> dict[str, dict[str, int]]:
    """Return the number of dead letters by flag and reason."""
    letters: dict[str, dict[str, int]] = {}
    query = f"SELECT flag_key, reason, count(*) FROM ({_LOST}) GROUP BY ALL ORDER BY ALL"  # noqa: S608 - our own query
    for flag_key, reason, count in connection.sql(query).fetchall():
        letters.setdefault(flag_key, {})[reason] = count
    return letters


def _refused(connection: duckdb.DuckDBPyConnection, flag_key: str) -> dict[str, int]:
    query = f"SELECT variation, count(*) FROM ({_LOST}) WHERE flag_key = ? AND variation IS NOT NULL GROUP BY variation"  # noqa: S608 - our own query
    return dict(connection.execute(query, [flag_key]).fetchall())


def _deleted(population: Population, first: datetime | None) -> Iterator[str]:
    """Say what the readout lacks, if units had come from `first` on whose rows were deleted because of their age."""
    events, facts = population.deleted_until()
    if first and first < facts + _DAY:  # they have come every day, so most likely before, too
        yield f"Units from before {day(facts)} are not counted: their facts were deleted (EVIDENCE_KEEP_FACTS)."
    if first and first < events and population.need_events:
        names = listed(label(name).lower() for name in population.need_events)
        yield f"Units from before {day(events)} have no {names}: the events were deleted (EVIDENCE_KEEP_EVENTS)."


def _chosen_later(population: Population, metrics: Sequence[Metric | Ratio]) -> list[str]:
    """Return the metrics that the contract of the first unit did not have, or defined otherwise."""
    used = [each for each in population.versions if each.epoch == population.epoch and each.first_used]
    opener = min(used, key=lambda each: each.first_used or 0, default=population.versions[-1])
    before = {each.name: each for each in opener.contract.all_metrics}

    def is_new(metric: Metric | Ratio) -> bool:
        match metric, before.get(metric.name):
            case (Metric(), Metric() as known):
                return metric.kind != known.kind or not is_same_question(metric, known)
            case (Ratio(), Ratio()):
                return any(map(is_new, metric.parts))
            case _:
                return True

    return [metric.name for metric in metrics if is_new(metric)]


def _seen(signals: Sequence[Signal], flag_key: str, now: datetime) -> Iterator[SignalSeen]:
    """Yield the signals of a flag as they were at a time, the newest first."""
    until = round(now.timestamp() * 1_000_000)
    for each in reversed(signals):
        if each.flag_key == flag_key and each.time <= until:
            yield SignalSeen(
                id=each.id,
                time=to_datetime(each.time).replace(microsecond=0),
                variation=each.variation,
                severity=each.severity,
                summary=each.summary,
                ended=None if each.is_open(until) else to_datetime(each.ended or 0).replace(microsecond=0),
                is_severe_issue=each.kind == "severe_issue",
            )


def _sql(population: Population, metrics: Sequence[Metric | Ratio]) -> str:
    """Return a query that gives the units and the metrics of each variation."""
    contracts = [version.contract for version in population.versions]
    columns = metric_columns({each.name: None for contract in contracts for each in contract.all_metrics})
    selected = ["variation", "count(*) AS units"]
    for metric in metrics:
        one, *other = (quoted(columns[each.name]) for each in metric.parts)
        value = f"quantile_cont({one}, {metric.quantile})" if metric.quantile else f"avg({one})"
        if other:
            value = f"sum({one}) FILTER ({other[0]} IS NOT NULL) / sum({other[0]}) FILTER ({one} IS NOT NULL)"
        selected.append(f"{value} AS {quoted(metric.name)}")
    listed = ",\n  ".join(selected)
    view = quoted(view_name("units", population.contract.flag_key))
    return f"SELECT\n  {listed}\nFROM {view}\nWHERE epoch = {population.epoch}\nGROUP BY variation"
