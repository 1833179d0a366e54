"""Detects a candidate that is worse than control: `{metric: solved, worseBy: 0.03}`. Pure.

Control's values are made worse by the margin. An e-detector then tests whether the candidate's are worse still.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, Final, NamedTuple, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, HOUR
from contracts.figures import amount, duration
from contracts.flag_files import ComparisonRule
from contracts.flags import ALLOWED_EARLINESS, Contract, Metric
from contracts.times import format_time
from signals.entries import ANY_VARIATION, EXPOSED, Entries, entries_of, may_wait, period_of
from signals.readings import is_in_window_sql, is_read_sql, reading_sql, readings
from signals.rules.detector import Detector, SavedState, Scale, TimeRange, Watch, by_variation, hashes
from signals.signal import Scope, Signal
from signals.statistics.e_detector import COHORT, FIRST_STAKE, Cohorts, log_evidence
from signals.statistics.rollbacks import is_abandoned, is_rolled_back
from signals.statistics.spans import SLOW_STEP
from signals.statistics.windows import STEP, Floats, Observations, together
from sinks.formats.arrays import Booleans, Coded, Integers, times
from sinks.query.metrics import aggregated, as_counted
from sinks.query.sql_text import literal

_ALPHA: Final = 0.01
"""The chance of a false signal in 14 days. All these rules of a flag and all its candidates share it."""

_RANDOMISED: Final = frozenset({"canary", "ab", "decision"})
"""The states in which units get their variation at random."""

_CAPPED: Final = 0.01
"""The share of the highest values, and of the lowest, that a mean counts as less extreme, so that none decides."""

_RECOVERED: Final = -3.0
"""The z-score which shows that the latest units are within the margin."""

_CHARTED: Final = 1_000
_FEWEST_CHARTED: Final = 30
"""A point of a chart has the candidate's latest units, and needs so many in each variation."""

_UNITS: Final = """\
WITH entries AS (
  SELECT unit_id, arg_min(variation, event_time) AS variation, min(event_time) AS entered
  FROM all_events
  WHERE flag_key = {flag} AND kind = 'exposure'
    AND event_time >= '{since}' AND event_time < '{until}'
  GROUP BY unit_id
), readings AS (  -- with and without a flag, each once
  SELECT unit_id, event_time, {reading} AS value FROM all_events WHERE flag_key = {flag} AND {is_read}
  UNION
  SELECT unit_id, event_time, {reading} FROM unit_events WHERE {is_read}
), so_far AS (  -- a unit that returned counts once here, and once a day in the rule
  SELECT variation, entries.unit_id, {aggregate} AS value
  FROM entries LEFT JOIN readings ON readings.unit_id = entries.unit_id AND value IS NOT NULL
    AND event_time >= entered - INTERVAL {earliness} SECOND AND {is_in_window} AND event_time < '{until}'
  GROUP BY variation, entries.unit_id
), units AS (
  FROM (SELECT variation, unit_id, {value} AS value FROM so_far)
  WHERE value IS NOT NULL
)"""


class Comparison(Detector[ComparisonRule]):
    """Fires for a candidate whose metric is shown to be worse than control's by more than the margin."""

    kind = "comparison"
    bound_field = "worse_by"
    reads_tables = True

    most_looks: ClassVar[int] = 600
    """Of a longer stretch, only every second look is taken, or every third, and so on."""

    @property
    def metric(self) -> Metric:
        return self.contract.metric(self.rule.metric)

    @property
    def bound(self) -> float:
        return self.rule.worse_by.amount

    def with_rule(self, **fields: float) -> Self:
        margin = replace(self.rule.worse_by, amount=fields["worse_by"])
        return type(self)(self.contract, self.name, self.rule.model_copy(update={"worse_by": margin}))

    @property
    def horizon(self) -> int:
        """How long the bet on a cohort stays open for late values, in µs."""
        window = self.metric.window_us
        return window + DAY if may_wait(self.metric) else max(window + HOUR, DAY)

    @property
    def reach(self) -> int:
        return self.horizon + period_of(self.metric) + HOUR

    @property
    def candidates(self) -> list[str]:
        """The variations that are compared: all but control, and the rollback's unless it has a share."""
        contract = self.contract
        rollback = contract.flag.rollback
        reserve = rollback.default_variation if rollback else None
        others = [name for name in contract.variations if name != contract.control]
        return [name for name in others if name != reserve or name in contract.allocation]

    @property
    def needed(self) -> float:
        """The log of the e-value at which the rule fires."""
        rules = sum(isinstance(rule, ComparisonRule) for rule in self.contract.rollback_rules.values())
        return math.log(rules * len(self.candidates) / _ALPHA)

    def observe(self, events: pa.Table) -> Observations:
        """Return the exposures that take part, and the readings."""
        exposures = events.select(["event_time", "unit_id", "variation", "segments"])
        exposures = exposures.filter(pc.equal(events["kind"], "exposure"))
        takes_part = _is_randomised(self.contract, times(exposures["event_time"]))
        takes_part &= _is_eligible(self.contract, exposures["segments"].combine_chunks())
        exposures = exposures.filter(pa.array(takes_part))
        exposed = self.as_observations(exposures, np.full(len(exposures), EXPOSED))

        rows, values = readings(self.metric, events)
        read = self.as_observations(events.select(["event_time", "unit_id", "variation"]).take(rows), values)
        return together([exposed, read])

    def sightings_without_flag(self, events: pa.Table) -> Observations:
        rows, values = readings(self.metric, events)
        read = events.select(["event_time", "unit_id"]).take(rows)
        return Observations(
            times(read["event_time"]), hashes(read["unit_id"]), np.full(len(rows), ANY_VARIATION), values
        )

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        looks = stretch.ends(SLOW_STEP)
        if not len(looks):
            return
        looks = looks[:: -math.ceil(len(looks) / self.most_looks)][::-1]
        exposures = seen.at(np.isnan(seen.value))

        for name, contest in self._contests(seen, stretch).items():
            found = _Look(*np.array([contest.look(at) for at in looks.tolist()]).T)
            is_gone = is_abandoned(exposures, contest.candidate, looks)
            scale = stretch.one_in
            yield Watch(
                detector=self,
                variation=name,
                since=found.onset.astype(np.int64),
                until=looks,
                closeness=np.where(is_gone, 0, np.maximum(found.evidence, 0) / self.needed),
                numbers={
                    "units": found.units * scale,
                    "value": found.value,
                    "control_units": found.control_units * scale,
                    "control": found.control,
                    **({"one_in": np.full(len(looks), scale)} if scale > 1 else {}),
                },
                is_over=partial(_is_over, exposures, contest.candidate, looks, is_gone, found.recovered_since),
                curve=found.loss,
            )

    def carried(self, seen: Observations, stretch: TimeRange) -> dict[Scope, SavedState]:
        """Return the wealth of the cohorts that are settled at the end of a stretch, for the stretches after it."""
        contests = self._contests(seen, stretch)
        for contest in contests.values():
            contest.look(stretch.until)
        return {self.scope(name): contest.carried for name, contest in contests.items()}

    def _contests(self, seen: Observations, stretch: TimeRange) -> "Mapping[str, _Contest]":
        entries = entries_of(seen, self.metric)
        names = sorted(self.contract.variations)
        control = names.index(str(self.contract.control))

        contests = {}
        for name in self.candidates:
            carried = stretch.carried.get(self.scope(name), SavedState(0))
            restarted = stretch.after.get(self.scope(name), 0)
            if restarted > carried.through:
                carried = SavedState(restarted)
            contests[name] = _Contest(self, entries, control, names.index(name), carried)
        return contests

    def badness(self, values: Floats, is_candidate: Booleans) -> Floats:
        """Return the values from 0 for the best to 1 for the worst, with control's made worse by the margin."""
        metric, margin = self.metric, self.rule.worse_by
        is_known = ~np.isnan(values)
        if not is_known.any():
            return values

        bad = values if metric.goal == "decrease" else -values
        if metric.kind == "mean":
            bad = _capped(bad, bad[is_known])
        allowance = margin.amount * np.abs(bad) if margin.is_relative else margin.amount
        bad = np.where(is_candidate, bad, bad + allowance)

        known = bad[is_known]
        if metric.quantile is not None:
            level = metric.quantile if metric.goal == "decrease" else 1 - metric.quantile
            cut = np.quantile(known, level, method="lower")
            is_beyond = bad > cut if cut < known.max() else bad >= cut  # many calls may end at one timeout
            return np.where(is_known, is_beyond, np.nan)
        scaled: Floats = (bad - known.min()) / (np.ptp(known) or 1)
        return scaled

    def figure(self, values: Floats) -> float:
        """Return the metric of units with these values; 0 without any."""
        if not len(values):
            return 0.0
        quantile = self.metric.quantile
        return float(values.mean() if quantile is None else np.quantile(values, quantile))

    def loss(self, control: float, value: float) -> float:
        """Return how much worse a value is than control's, in the terms of the margin."""
        loss = value - control if self.metric.goal == "decrease" else control - value
        if not self.rule.worse_by.is_relative:
            return loss
        return loss / abs(control) if control else math.nan

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:  # noqa: ARG002
        """Yield nothing: the rule has no threshold and no least number of units."""
        yield from ()

    def summary(self, signal: Signal) -> str:
        numbers, margin = signal.evidence.numbers, self.rule.worse_by
        is_share = self.metric.kind == "proportion"
        value, control = (amount(numbers[name], "proportion" if is_share else "mean") for name in ("value", "control"))
        allowed = amount(margin.amount, "points") if is_share and not margin.is_relative else str(margin)
        units = f"{'about ' * ('one_in' in numbers)}{numbers['units']:,.0f} units of {signal.variation}"
        span = duration(signal.time - signal.evidence.since)
        return (
            f"{self.rule.metric} was {value} for {units} in {span}, and {control} for {self.contract.control}; "
            f"the margin is {allowed}"
        )

    def scale(self) -> Scale:
        absolute: Final = "points" if self.metric.kind == "proportion" else "loss"
        return Scale(
            title=f"How much worse {self.rule.metric} is than in control, last {_CHARTED:,} units",
            measure="relative" if self.rule.worse_by.is_relative else absolute,
            limit=self.bound,
            units=1,
            bounds=[float(f"{self.bound * factor:.3g}") for factor in (0.1, 0.2, 0.5, 1, 1.5, 2, 3, 5, 10)],
        )

    def query(self, signal: Signal) -> str:
        quantile = self.metric.quantile
        figure = "avg(value)" if quantile is None else f"quantile_cont(value, {quantile})"
        return by_variation(self.affected(signal)[0], f"{figure} AS value")

    def affected(self, signal: Signal) -> tuple[str, str]:
        metric = self.metric
        value = as_counted(metric, "value")
        units = _UNITS.format(
            flag=literal(signal.flag_key),
            is_read=is_read_sql(metric),
            reading=reading_sql(metric),
            aggregate=aggregated(metric.aggregate, "readings.value", "hash(readings)"),
            value=value if metric.missing is None else f"coalesce({value}, {metric.missing})",
            earliness=ALLOWED_EARLINESS // 1_000_000,
            is_in_window=is_in_window_sql(metric, "entered"),
            since=format_time(signal.evidence.since),
            until=format_time(signal.evidence.until),
        )
        return units, "-value" if metric.goal == "increase" else "value"


class _Look(NamedTuple):
    """What is known of a candidate at one look; or at many, as arrays."""

    evidence: Floats
    """The log of the e-value."""
    onset: Floats
    """When the harm began, if there is any, in µs. The next four are about the units since then."""
    units: Floats
    value: Floats
    control_units: Floats
    control: Floats
    loss: Floats
    """Of the latest units, for a chart."""
    recovered_since: Floats
    """The latest time since which the units are within the margin, in µs; 0 if there is none."""


@dataclass(slots=True)
class _Contest:
    """A candidate against control, from look to look."""

    detector: Comparison
    entries: Entries
    control: int
    candidate: int
    carried: SavedState

    def look(self, at: int) -> tuple[float, ...]:
        """Return the fields of a `_Look` at a time, and settle the cohorts that are past the horizon."""
        detector, entries = self.detector, self.entries
        rows = entries.between(max(self.carried.through, at - detector.reach), at - entries.wait)
        rows = slice(rows.start, max(rows.start, rows.stop))
        variation = entries.variation[rows]
        is_compared = (variation == self.control) | (variation == self.candidate)
        if not is_compared.any():
            return 0, at, 0, 0, 0, 0, math.nan, 0
        time = entries.time[rows][is_compared]
        values = entries.values(rows, at)[is_compared]
        is_candidate = variation[is_compared] == self.candidate

        starts = np.arange(time[0] // COHORT, time[-1] // COHORT + 1) * COHORT
        badness = detector.badness(values, is_candidate)
        cohorts = Cohorts.of(len(starts), (time - starts[0]) // COHORT, is_candidate, badness)
        wealth = cohorts.wealth(FIRST_STAKE if self.carried.wealth is None else np.array(self.carried.wealth))
        evidence = log_evidence(wealth[..., -HOUR // COHORT :]).max()  # the newest cohorts have few values yet

        if settled := np.count_nonzero(starts + COHORT <= at - detector.horizon):
            self.carried = SavedState(int(starts[settled - 1]) + COHORT, wealth[..., settled - 1].tolist())

        scores = cohorts.z_since()
        has_day = at - entries.wait - starts >= DAY - COHORT
        is_recovered = (scores <= _RECOVERED) | (has_day & (scores <= 0))
        clearest = starts[np.nan_to_num(scores, nan=-np.inf).argmax()]
        onset = time[np.searchsorted(time, clearest)] // STEP * STEP

        def figures(since: int) -> tuple[float, ...]:
            counts = (time >= since) & ~np.isnan(values)
            own, control = values[counts & is_candidate], values[counts & ~is_candidate]
            return len(own), detector.figure(own), len(control), detector.figure(control)

        units, value, control_units, control = figures(time[is_candidate][-_CHARTED:].min(initial=at))
        loss = detector.loss(control, value) if min(units, control_units) >= _FEWEST_CHARTED else math.nan
        return evidence, onset, *figures(onset), loss, starts[is_recovered].max(initial=0)


def _is_over(  # noqa: PLR0913, PLR0917 - `partial` binds all but the last
    exposures: Observations, candidate: int, looks: Integers, is_gone: Booleans, recovered_since: Floats, signal: Signal
) -> Booleans:
    """Return at which looks the candidate has recovered, has no traffic, or had a rollback since the look before."""
    is_over: Booleans = is_gone | (recovered_since >= signal.time)
    windows = TimeRange(max(signal.time, int(looks[0]) - HOUR), int(looks[-1])).ends(STEP)
    if len(windows):
        is_over[np.searchsorted(looks, windows[is_rolled_back(exposures, candidate, windows)])] = True
    return is_over


def _capped(values: Floats, known: Floats) -> Floats:
    """Return the values without extremes. Zeros do not count, since most units may have no refund at all."""
    amounts = known[known != 0]
    if not len(amounts):
        return values
    low, high = np.quantile(amounts, (_CAPPED, 1 - _CAPPED))
    capped: Floats = np.where(values == 0, 0, np.clip(values, low, high))
    return capped


def _is_randomised(contract: Contract, time: Integers) -> Booleans:
    """Return which times are in a state with random assignment; all are for a flag without states."""
    by_state = [not contract.states, *(state in _RANDOMISED for state, _ in contract.states)]
    return np.array(by_state)[np.searchsorted([since for _, since in contract.states], time, side="right")]


def _is_eligible(contract: Contract, segments: pa.ListArray) -> Booleans:
    """Return which exposures are of no excluded segment, and name the eligible one or none at all."""
    row = pc.list_parent_indices(segments).to_numpy()
    named = Coded.of(segments.flatten())
    is_eligible = np.ones(len(segments), bool)
    if contract.eligible_segment is not None:
        is_eligible[row] = False
        is_eligible[row[named.where(lambda name: name == contract.eligible_segment)]] = True
    is_eligible[row[named.where(contract.exclusions.__contains__)]] = False
    return is_eligible
