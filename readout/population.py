"""The units of a flag's A/B test: which of them count, and the statistics of their metrics.

A unit counts once, in the variation it met first, even if something went wrong later. The view `units_<flag key>` has
the same units for analysts; readouts build its query themselves, to read no more columns than they need.
"""
# ruff: noqa: S608 - SQL is composed of names and texts that `quoted` or `literal` escaped

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import duckdb
import numpy as np
import numpy.typing as npt

from contracts.comparison import Arm, quantile_arm, ratio_arm
from contracts.errors import UnknownFlag
from contracts.flags import Contract, Metric, Ratio, load_contract
from contracts.times import to_datetime
from readout.observed import INCIDENTS, Checkpoints, Point, Sample, Samples, Segment, ordered
from sinks.query.sql_text import literal, quoted
from sinks.query.unit_views import has_ended, names_alone, needing_events, units_query
from sinks.warehouse.views import read_tables

_CLEAN: Final = f"NOT ({' OR '.join(INCIDENTS.values())})"
_POINTS: Final = 24  # of a metric over time
_SEGMENTS: Final = 12  # values of an attribute that are compared, the most frequent ones
_SURELY_SOME: Final = 20  # values that were to be expected: that none came is no chance

_VERSIONS: Final = """
    WITH used AS (
        -- A row is a version of the flag file, and when units came under it.
        SELECT contract_version, min(window_start) AS first_used, max(window_start) AS last_used
        FROM (
            SELECT contract_version, window_start FROM facts WHERE flag_key = $flag_key
            UNION ALL
            SELECT contract_version, event_time FROM exposures_open WHERE flag_key = $flag_key
        )
        GROUP BY contract_version
    )
    SELECT text, epoch, epoch_us(first_used), epoch_us(last_used)
    FROM source.contracts
    LEFT JOIN used USING (contract_version)
    WHERE flag_key = $flag_key
    ORDER BY contracts.rowid
"""


class Version(NamedTuple):
    """A version of a flag file."""

    contract: Contract
    epoch: int
    first_used: int | None
    """When the first unit came under it, in µs; None if none has."""
    last_used: int | None


@dataclass(frozen=True, slots=True)
class Population:
    """The units of one epoch of a flag, in the temporary table `population`."""

    connection: duckdb.DuckDBPyConnection
    versions: Sequence[Version]
    """All versions of the flag file, the newest last."""
    epoch: int
    contract: Contract
    """The version that the units are judged by: the newest of the epoch."""
    columns: Mapping[str, str]
    """The column of each metric, by its name. They have numbers: DuckDB ignores case, names of metrics do not."""
    attributes: Mapping[str, str]
    """The column of each attribute, by its name."""
    unread: Mapping[str, str]
    """Why the tables of some metrics cannot be read, by metric."""
    need_events: Sequence[str]
    """Metrics that no fact carries as they are defined today, so that they are computed from events."""

    @classmethod
    def read(
        cls,
        connection: duckdb.DuckDBPyConnection,
        flag_key: str,
        state: Checkpoints | None = None,
        unit_id: str | None = None,
    ) -> "Population":
        """Copy the units of the epoch that had the last one, or of a saved `state`; or of these a single one.

        Raises UnknownFlag if the lake does not know the flag.
        """
        found = connection.execute(_VERSIONS, {"flag_key": flag_key}).fetchall()
        if not found:
            raise UnknownFlag(f"the lake has no flag {flag_key}; it has: {', '.join(flag_keys(connection)) or 'none'}")
        versions = [Version(load_contract(text, f"{flag_key}.yaml"), *more) for text, *more in found]
        last = max((each for each in versions if each.last_used), key=lambda each: each.last_used or 0, default=None)
        epoch = state.epoch if state else (last or versions[-1]).epoch
        of_epoch = [each.contract for each in versions if each.epoch == epoch]
        contract = next((each for each in of_epoch if state and each.version == state.contract_version), of_epoch[-1])

        metrics = ordered(contract)
        read = {f"metric {number}": each for number, each in enumerate(metrics) if isinstance(each, Metric)}
        unread = read_tables(connection, read.values())
        # Events that name their unit alone have no checkpoint, so a saved state of old has none of them.
        named = {*connection.sql(names_alone("unit_events")).fetchall()} if state is None else set()
        by_unit = [column for column, each in read.items() if (each.reads, each.event) in named]
        names = {each.unit: None for each in metrics if each.unit} | dict.fromkeys(contract.attributes or ())
        attributes = {name: f"attribute {number}" for number, name in enumerate(names)} if metrics else {}
        contracts = [each.contract for each in versions]
        units = units_query(flag_key, contracts, read, by_unit, attributes)

        wanted = ["variation", "window_start", "known_until", "answered", *INCIDENTS.values()]
        wanted += map(quoted, [*read, *attributes.values()])
        chosen = f"epoch = {epoch}" + (f" AND unit_id = {literal(unit_id)}" if unit_id is not None else "")
        # DuckDB does not know how many events are open, and would hash these to look up the few rows of contracts. That
        # matters only if it reads them for all units.
        connection.execute(f"SET disabled_optimizers = '{'' if unit_id else 'build_side_probe_side'}'")
        connection.execute(
            f"CREATE OR REPLACE TEMP TABLE population AS SELECT {', '.join(wanted)} FROM ({units}) WHERE {chosen}"
        )
        connection.execute("RESET disabled_optimizers")
        return cls(
            connection=connection,
            versions=versions,
            epoch=epoch,
            contract=contract,
            columns={each.name: column for column, each in read.items()},
            attributes=attributes,
            unread=unread,
            need_events=needing_events(contracts, read, by_unit),
        )

    def counts(self, condition: str = "true") -> dict[str, int]:
        """Return how many units of each variation meet a condition."""
        query = f"SELECT variation, count(*) FILTER ({condition}) FROM population GROUP BY ALL ORDER BY ALL"
        return dict(self.connection.sql(query).fetchall())

    def span(self) -> tuple[datetime, datetime] | tuple[None, None]:
        """Return when the first and the last unit came; None without units."""
        [(first, last)] = self.connection.sql(
            "SELECT epoch_us(min(window_start)), epoch_us(max(window_start)) FROM population"
        ).fetchall()
        return (None, None) if first is None else (to_datetime(first), to_datetime(last))

    def deleted_until(self) -> tuple[datetime, datetime]:
        """Return up to when events and facts were deleted because of their age; 1970 if none were."""
        found = self.connection.execute(
            "SELECT epoch_us(events_since), epoch_us(facts_since) FROM retention WHERE flag_key = ?",
            [self.contract.flag_key],
        ).fetchone()
        events, facts = found or (None, None)
        return to_datetime(events or 0), to_datetime(facts or 0)

    def samples(self, metric: Metric | Ratio, *, clean: bool = False) -> Samples:
        """Return the metric in each variation; `clean` leaves out all units that anything went wrong for."""
        return _samples(self._parts(metric, "0", _CLEAN if clean else "true"), metric.quantile)

    def segments(self, metric: Metric | Ratio, attribute: str) -> Iterator[Segment]:
        """Yield the same for each value of an attribute, the most frequent value first."""
        value = quoted(self.attributes[attribute])
        frequent = self.connection.sql(
            f"SELECT {value} FROM population WHERE {value} IS NOT NULL "
            f"GROUP BY ALL ORDER BY count(*) DESC, 1 LIMIT {_SEGMENTS}"
        ).fetchall()
        parts = self._parts(metric, value, f"{value} IN ({', '.join(literal(name) for (name,) in frequent) or 'NULL'})")
        for (name,) in frequent:
            yield Segment(attribute, name, _samples((each for each in parts if each.part == name), metric.quantile))

    def trend(self, metric: Metric | Ratio, first: datetime, last: datetime) -> tuple[list[Point], datetime | None]:
        """Return the same for all units that came by each of 24 times, and since when no unit has had a value.

        `first` and `last` are the `span`.
        """
        step = max((last - first) / _POINTS, timedelta(microseconds=1)) + timedelta(microseconds=1)
        since, length = (each // timedelta(microseconds=1) for each in (first - to_datetime(0), step))
        parts = self._parts(metric, f"(epoch_us(window_start) - {since}) // {length}")
        points = [
            Point(first + step * number, _samples((each for each in parts if each.part < number), metric.quantile))
            for number in range(1, _POINTS + 1)
        ]
        return points, _stopped(parts, first, step)

    def _parts(self, metric: Metric | Ratio, part: str, condition: str = "true") -> "list[Part]":
        """Return the metric by part of the population, which an expression gives, and variation."""
        ended = " AND ".join(map(has_ended, metric.parts))
        values = [quoted(self.columns[each.name]) for each in metric.parts]
        known = " AND ".join(f"{value} IS NOT NULL" for value in values)
        missing = metric.missing if isinstance(metric, Metric) else None
        read = known if missing is None else f"{values[0]} <> {missing!r}"
        means = ", ".join(f"coalesce(avg({value}) FILTER ({known}), 0)" for value in values)
        pairs = ", ".join(
            f"coalesce(covar_samp({one}, {other}) FILTER ({known}), 0)" for one in values for other in values
        )
        every = f"coalesce(list({values[0]}) FILTER ({known}), [])" if metric.quantile else "[]::DOUBLE[]"
        rows = "population"
        if metric.unit is not None:  # each counts once, with its first window
            unit = quoted(self.attributes[metric.unit])
            first = f"row_number() OVER (PARTITION BY {unit} ORDER BY window_start, {values[0]} IS NULL) = 1"
            rows = f"(FROM population WHERE {unit} IS NOT NULL QUALIFY {first})"
        found = self.connection.sql(
            f"SELECT {part} AS part, variation, count(*) AS units, count(*) FILTER ({read}) AS read, "
            f"count(*) FILTER ({known}) AS known, [{means}] AS means, [{pairs}] AS covariances, {every} AS every "
            f"FROM {rows} WHERE {ended} AND {condition} GROUP BY ALL"
        ).fetchnumpy()
        return [Part(*row) for row in zip(*(column.tolist() for column in found.values()), strict=True)]


class Part(NamedTuple):
    """A metric in a part of the units of a variation."""

    part: Any
    variation: str
    units: int
    """Units whose window of the metric has ended."""
    read: int
    """Units among them that any event was read for."""
    known: int
    """Units among them that have a value."""
    means: npt.NDArray[np.float64]
    """The mean of the values; two for a ratio."""
    covariances: npt.NDArray[np.float64]
    every: npt.NDArray[np.float64]
    """All values, if the metric is a quantile."""


def _samples(parts: Iterable[Part], quantile: float | None) -> Samples:
    """Return the metric for these parts together, by variation."""
    found: dict[str, list[Part]] = {}
    for each in parts:
        found.setdefault(each.variation, []).append(each)
    return {
        name: Sample(arm(theirs, quantile), sum(each.units for each in theirs), sum(each.read for each in theirs))
        for name, theirs in sorted(found.items())
    }


@np.errstate(over="ignore", invalid="ignore")  # values that are too large are an error of the comparison
def arm(parts: Iterable[Part], quantile: float | None) -> Arm | None:
    """Return the statistics of all units of these parts that have a value; None without any."""
    parts = [each for each in parts if each.known]
    if not parts:
        return None
    if quantile:
        return quantile_arm(np.concatenate([each.every for each in parts]), quantile)
    counts = np.array([each.known for each in parts])
    means = np.nan_to_num([each.means for each in parts])
    within = np.array([each.covariances for each in parts]).reshape(len(parts), means.shape[1], -1)
    count = int(counts.sum())
    mean = means[0] + counts @ (means - means[0]) / count  # exact where all are equal
    apart = means - mean
    squares = np.tensordot(counts - 1, within, 1) + (counts * apart.T) @ apart
    covariances = np.nan_to_num(squares / max(count - 1, 1))
    one, *other = (Arm(count, *map(float, each)) for each in zip(mean, covariances.diagonal(), strict=True))
    return ratio_arm(one, other[0], float(covariances[0, 1])) if other else one


def _stopped(parts: Sequence[Part], first: datetime, step: timedelta) -> datetime | None:
    """Return since when no unit has had a value, though so many should have had one that this is no chance."""
    last = max((each.part for each in parts if each.read), default=None)
    if last is None:
        return None
    before = [each for each in parts if each.part <= last]
    usual = sum(each.read for each in before) / sum(each.units for each in before)
    since = sum(each.units for each in parts if each.part > last)
    return first + step * (last + 1) if since * usual > _SURELY_SOME else None


def flag_keys(connection: duckdb.DuckDBPyConnection) -> list[str]:
    """Return the keys of all flags that the lake has a contract of."""
    return [key for (key,) in connection.sql("SELECT DISTINCT flag_key FROM source.contracts ORDER BY ALL").fetchall()]
