"""Detects segments that are worse than in control: `{attribute: plan, segments: [team], metric: …, worseBy: 0.05}`.

Unlike other rules, these compare what is known of the units so far, once an hour.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.comparison import Arm, boundary, half_width, tuned_to, units_needed
from contracts.durations import DAY, HOUR
from contracts.figures import amount
from contracts.flag_files import SegmentRule
from contracts.flags import Metric, load_contract
from contracts.lookalikes import most_alike
from contracts.quantiles import Distribution
from contracts.times import format_time
from signals.readings import is_in_window_sql, is_read_sql, reading_sql
from signals.rules.detector import Detector, Scale, TimeRange, Watch, by_variation
from signals.signal import Signal
from signals.statistics.rollbacks import is_abandoned, restarts
from signals.statistics.windows import Floats, Observations, together
from sinks.formats.arrays import Booleans, Coded, Integers
from sinks.query.metrics import aggregated, as_counted
from sinks.query.sql_text import literal, quoted

if TYPE_CHECKING:
    import duckdb

LOOK: Final = HOUR
"""µs between two looks. Each has all units that came before it."""

HISTORY: Final = 30 * DAY
"""Workers compare the units whose metric window ended this recently, so that a rule's cost does not grow forever."""

_ALPHA: Final = 0.01
"""The chance that a rule fires by mistake, over all looks, segments and variations, if nothing differs."""

_TESTS: Final = 300
"""A month of days, each with a test of its own. Together they add a tenth to that chance."""

_ENOUGH_UNITS: Final = 1_000
"""In a sample, among which a segment is missing only if it is rare or misspelt."""

_Value = TypeVar("_Value", float, Floats)

_READ: Final = """\
SELECT epoch_us(window_start) AS time, variation, attributes[$attribute] AS segment, value::DOUBLE AS value
FROM ({units})
WHERE epoch = $epoch AND value IS NOT NULL AND list_contains($segments, segment)
ORDER BY time"""

_UNITS: Final = """\
WITH readings AS (  -- each once, however often it was sent
  SELECT DISTINCT unit_id, variation, event_time, checksum, {reading} AS value
  FROM all_events
  WHERE flag_key = {flag} AND {is_read}
), units AS (  -- so far: the metric windows of some units are still open
  SELECT variation, unit_id, {value} AS {metric}
  FROM {view} JOIN readings USING (unit_id, variation)
  WHERE attributes[{attribute}] = {segment}
    AND window_start >= '{since}' AND window_start < '{until}'
    AND {is_in_window} AND value IS NOT NULL
  GROUP BY variation, unit_id
)"""


class SegmentHarm(Detector[SegmentRule]):
    """Fires for a variation and segment whose metric is worse than in control by more than the rule allows."""

    kind = "segment_harm"
    bound_field = "worse_by"
    reach = 0

    @property
    def metric(self) -> Metric:
        return self.contract.metric(self.rule.metric)

    def observe(self, events: pa.Table) -> Observations:  # noqa: ARG002
        """Return nothing: events do not show to which segment their unit belongs. `units` does."""
        return together([])

    def units(self, lake: str, version: str | None = None, since: int = 0) -> Observations:
        """Return the units of all segments that have a value of the metric so far, by time.

        The variation, in which a unit was first, stands for the segment, too: it is the place of the segment in the
        rule times the number of variations, plus the variation. `version` is that of the contract in the lake whose
        epoch counts; days before `since` (µs) are not read. Raises what `reading` raises.
        """
        from sinks.views import reading  # noqa: PLC0415 - DuckDB takes a quarter of a worker's start

        read = partial(self._read_units, version or self.contract.version)
        with reading(lake, read, flag=self.contract.flag_key, flag_views=False, since=since) as found:
            return together([]) if found is None else self._as_series(found)

    def _read_units(self, version: str, connection: "duckdb.DuckDBPyConnection") -> pa.Table | None:
        from sinks.query.session import configure_for_entries  # noqa: PLC0415
        from sinks.query.unit_views import units_query  # noqa: PLC0415

        configure_for_entries(connection)
        connection.execute("SET threads = 1")  # it runs beside a worker
        rows = connection.sql("SELECT contract_version, epoch, text FROM source.contracts ORDER BY rowid").fetchall()
        epoch = {known: epoch for known, epoch, _ in rows}.get(version)
        if epoch is None or self.contract.control is None:
            return None
        versions = [load_contract(text, self.contract.file) for *_, text in rows]
        units = units_query(self.contract.flag_key, versions, {"value": self.metric}, so_far=True)
        asked = {"attribute": self.rule.attribute, "epoch": epoch, "segments": [*self.rule.segments]}
        return connection.sql(_READ.format(units=units), params=asked).to_arrow_table()

    def _as_series(self, found: pa.Table) -> Observations:
        names = sorted(self.contract.variations)
        segments = self.rule.segments
        segment = Coded.of(found["segment"]).numbers(segments.index)
        variation = Coded.of(found["variation"]).numbers(lambda name: names.index(name) if name in names else -1)
        series = np.where(variation < 0, -1, segment * len(names) + variation)
        time, value = (found[name].to_numpy() for name in ("time", "value"))
        return Observations(time, np.arange(len(time)), series, value)

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        """Yield the looks at each segment: each variation against control, with all units that came before.

        It is harm if the variation is worse by more than the rule allows, and not by chance. That is judged for all
        units, and for those since the day before alone, as older ones hide new harm. Only variations count that got
        units in the day before.
        """
        looks, names = stretch.ends(LOOK), sorted(self.contract.variations)
        if self.contract.control is None or not len(looks):
            return
        for place, segment in enumerate(f"{self.rule.attribute}={each}" for each in self.rule.segments):
            units = replace(seen, variation=seen.variation - place * len(names))
            units = units.at((units.variation >= 0) & (units.variation < len(names)))
            for name in self.contract.variations:
                if name == self.contract.control or not len(units):
                    continue
                pair = _Pair(self, units, names.index(self.contract.control), names.index(name), looks)
                begin = stretch.after.get(self.scope(name, segment), 0)
                found, recent = pair.losses(begin), pair.recent_losses(begin, _TESTS)
                is_clearer = recent["closeness"] > found["closeness"]
                found = {name: np.where(is_clearer, recent[name], values) for name, values in found.items()}
                yield Watch(
                    detector=self,
                    variation=name,
                    since=np.maximum(found["since"], units.time[0]).astype(np.int64),
                    until=looks,
                    closeness=found["closeness"],
                    numbers={name: found[name] for name in ("units", "needed", "control", "value")},
                    is_over=pair.is_over,
                    segment=segment,
                )

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:
        """Yield the segments that no exposure has, if there are many or one has nearly the same name."""
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        known = {*pc.map_lookup(exposures["attributes"], self.rule.attribute, "first").unique().to_pylist()} - {None}
        for segment in self.rule.segments:
            alike = most_alike(segment, known.difference(self.rule.segments))
            if segment not in known and (alike or units >= _ENOUGH_UNITS):
                instead = f", but some have {alike}" if alike else ""
                yield f"{self.name}: no unit has the {self.rule.attribute} {segment}{instead}"

    def summary(self, signal: Signal) -> str:
        numbers, whose = signal.evidence.numbers, f"{signal.variation} in {signal.segment}"
        values = f"{amount(numbers['value'])} instead of control's {amount(numbers['control'])}"
        return f"{self.rule.metric} of {whose} is {values}; a difference of {self.rule.worse_by:g} is too much"

    def scale(self) -> Scale:
        rule = self.rule
        segments = f"{rule.attribute} {' or '.join(rule.segments)}"
        return Scale(
            title=f"How much worse {rule.metric} is than in control, {segments}",
            measure="points" if self.metric.kind == "proportion" else "loss",
            limit=rule.worse_by,
            units=max(rule.minimum_units, units_needed(self.metric.kind)),
            bounds=[rule.worse_by * factor for factor in (0.1, 0.2, 0.3, 0.5, 0.7, 1, 1.5, 2, 3, 5, 10)],
        )

    def measured(self, watch: Watch) -> Floats:
        return self.loss(watch.numbers["control"], watch.numbers["value"])

    def loss(self, control: _Value, value: _Value) -> _Value:
        """Return how much worse a value is than that of control."""
        return (control - value) * (1 if self.metric.goal == "increase" else -1)

    def query(self, signal: Signal) -> str:
        name = quoted(self.rule.metric)
        average = f"quantile_cont({name}, {self.metric.quantile})" if self.metric.quantile else f"avg({name})"
        return by_variation(self.affected(signal)[0], f"{average} AS {name}")

    def affected(self, signal: Signal) -> tuple[str, str]:
        from sinks.query.flag_views import view_name  # noqa: PLC0415

        metric, name = self.metric, quoted(self.rule.metric)
        units = _UNITS.format(
            metric=name,
            view=quoted(view_name("units", signal.flag_key)),
            flag=literal(signal.flag_key),
            is_read=is_read_sql(metric),
            reading=reading_sql(metric),
            value=as_counted(metric, aggregated(metric.aggregate, "value", "checksum")),
            is_in_window=is_in_window_sql(metric, "window_start"),
            attribute=literal(self.rule.attribute),
            segment=literal((signal.segment or "").partition("=")[2]),
            since=format_time(signal.evidence.since),
            until=format_time(signal.evidence.until),
        )
        return units, f"-{name}" if metric.goal == "increase" else name


@dataclass(frozen=True, slots=True)
class _Pair:
    """A variation and control in a segment, at each look."""

    detector: SegmentHarm
    units: Observations
    control: int
    variation: int
    looks: Integers

    def losses(self, since: int, tests: int = 1) -> dict[str, Floats]:
        """Return how much worse the units since a time are at each look, how wrong that may be, and the numbers.

        So many `tests` share the chance of a mistake.
        """
        contract, rule, metric = self.detector.contract, self.detector.rule, self.detector.metric
        units = self.units.at(self.units.time >= since)
        control, treatment = (units.at(units.variation == each) for each in (self.control, self.variation))
        alpha = _ALPHA / tests / len(rule.segments) / (len(contract.variations) - 1)
        needed = self.detector.scale().units
        estimate = _quantiles if metric.quantile else _means
        counts = np.minimum(*(np.searchsorted(each.time, self.looks) for each in (control, treatment)))
        is_judged = (counts >= needed) & (_came(treatment, self.looks, DAY) > 0)

        estimates = estimate(control, treatment, self.looks, _Test(metric, tuned_to(contract), alpha))
        of_control, of_treatment, down, up = np.array([*estimates], float).T
        is_gain = metric.goal == "increase"
        loss = np.where(is_judged, self.detector.loss(of_control, of_treatment), 0)
        margin = np.where(is_judged, up if is_gain else down, math.inf)
        return {
            "units": counts.astype(float),
            "needed": np.full(len(counts), float(needed)),
            "control": of_control,
            "value": of_treatment,
            "loss": loss,
            "most": loss + np.where(is_judged, down if is_gain else up, math.inf),
            "since": np.full(len(counts), float(since)),
            "closeness": np.maximum(loss / np.maximum(margin, rule.worse_by), 0),
        }

    def recent_losses(self, since: int, tests: int = 1) -> dict[str, Floats]:
        """Return the same for the units since the day before each look, and since that time."""
        days = np.maximum(self.looks // DAY * DAY - DAY, since)
        found = [replace(self, looks=self.looks[days == day]).losses(int(day), tests) for day in np.unique(days)]
        return {name: np.concatenate([each[name] for each in found]) for name in found[0]}

    def is_over(self, signal: Signal) -> Booleans:
        """Return at which looks the variation is rolled back or was restarted, or its harm has clearly fallen."""
        numbers, is_healed = signal.evidence.numbers, np.zeros(len(self.looks), np.bool_)
        allowed = self.detector.rule.worse_by
        harm = max(abs(numbers["control"] - numbers["value"]), allowed)
        for found in (self.losses(signal.time), self.recent_losses(signal.time)):
            is_within = (found["units"] >= found["needed"]) & (found["loss"] < allowed)
            is_healed |= is_within & (found["most"] < harm)
        is_gone = is_abandoned(self.units, self.variation, self.looks)
        since = max(signal.time, int(self.looks[0]) - 2 * LOOK)
        restarted = restarts(self.units, self.variation, since, int(self.looks[-1]))
        return is_healed | is_gone | np.isin(self.looks, -(-restarted // LOOK) * LOOK)


class _Test(NamedTuple):
    """A sequential test of a metric."""

    metric: Metric
    tuned_to: int
    alpha: float


class _Estimate(NamedTuple):
    """The values of control and of a variation, and how far down and up their difference may be off."""

    control: float = 0.0
    value: float = 0.0
    down: float = math.inf
    up: float = math.inf


def _means(control: Observations, treatment: Observations, looks: Integers, test: _Test) -> Iterator[_Estimate]:
    """Yield the means of all units before each look."""
    for one, other in zip(_arms(control, looks), _arms(treatment, looks), strict=True):
        if one is None or other is None:
            yield _Estimate()
            continue
        width = half_width(one, other, test.tuned_to, test.alpha, float(test.metric.kind == "proportion"))
        yield _Estimate(one.value, other.value, width, width)


def _quantiles(control: Observations, treatment: Observations, looks: Integers, test: _Test) -> Iterator[_Estimate]:
    """Yield the quantiles of all units before each look, with the interval that readouts have."""
    for look in looks:
        samples = [units.value[: np.searchsorted(units.time, look)] for units in (control, treatment)]
        if not all(map(len, samples)):
            yield _Estimate()
            continue
        errors = boundary(sum(map(len, samples)), test.tuned_to, test.alpha) * np.array([-1, 0, 1])
        (control_low, one, control_high), (low, other, high) = (
            Distribution(values).limits(test.metric.quantile or 0, len(values), errors) for values in samples
        )
        yield _Estimate(
            one, other, math.hypot(control_high - one, other - low), math.hypot(one - control_low, high - other)
        )


def _arms(units: Observations, looks: Integers) -> Iterator[Arm | None]:
    """Yield the statistics of all units before each look; None without a variance."""
    counts = np.searchsorted(units.time, looks)
    sums, squares = (np.append(0, np.cumsum(units.value**power))[counts] for power in (1, 2))
    for count, total, square in zip(counts.tolist(), sums.tolist(), squares.tolist(), strict=True):
        yield Arm(count, total / count, (square - total**2 / count) / (count - 1)) if count > 1 else None


def _came(units: Observations, looks: Integers, span: int) -> Integers:
    """Return how many units came in a length of time before each look."""
    return np.searchsorted(units.time, looks) - np.searchsorted(units.time, looks - span)
