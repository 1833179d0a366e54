"""Detects too many failed requests: `{failed: true, above: 0.05, window: 15m}`. Fallback rules share its base. Pure."""

from abc import abstractmethod
from dataclasses import replace
from enum import IntEnum
from typing import ClassVar, Final, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.figures import percent
from contracts.flag_files import FailureRule, FallbackRule
from contracts.flags import REPORTED, Metric
from signals.rules.detector import Scale, by_variation, during, events_of
from signals.rules.thresholds import Threshold, round_numbers
from signals.signal import Signal
from signals.statistics.windows import NEVER
from sinks.formats.arrays import Booleans, Coded
from sinks.unit_values.observations import Observations, together
from sinks.unit_values.observing import duplicate_keys, hash_texts, is_excluded, observe_rows
from sinks.unit_values.query import is_excluded_sql
from sinks.unit_values.requests import NO_TRACE, find_evaluations, find_last_attempts
from sinks.unit_values.sliding import SlidingUnits

_ATTEMPTS: Final = """\
WITH attempts AS (  -- without flag evaluations, which do not say what ran while other exposures do
  SELECT *, coalesce({route}) IS NOT NULL AS names_route
  FROM source.records
  WHERE {events}
    AND NOT {is_excluded}
  QUALIFY names_route OR NOT bool_or(names_route AND NOT fallback_used) OVER (PARTITION BY variation)
    OR bool_or(fallback_used OR failed OR cancelled) OVER (PARTITION BY variation, event, names_route)
)"""

_FAILED: Final = """\
requests AS (  -- the last attempt of each
  FROM attempts
  QUALIFY 1 = row_number() OVER (
    PARTITION BY variation, unit_id, coalesce(trace_id, copy::VARCHAR)
    ORDER BY event_time DESC, failed IS TRUE, cancelled IS TRUE
  )
), units AS (
  SELECT variation, unit_id, avg((({has_failed}) IS TRUE)::DOUBLE) AS value
  FROM requests
  WHERE {span}
  GROUP BY variation, unit_id
)"""

_Rule = TypeVar("_Rule", FallbackRule, FailureRule)


class _Mark(IntEnum):
    """The bits of an exposure's label."""

    NAMES_ROUTE = 1
    FALLBACK_USED = 2
    FAILED = 4
    CANCELLED = 8


class RequestThreshold(Threshold[_Rule]):
    """A threshold on what became of requests."""

    reads = "exposure"
    title: ClassVar[str]

    @property
    def columns(self) -> set[str]:
        return {
            "kind",
            "event",
            "event_time",
            "unit_id",
            "variation",
            "segments",
            "fallback_used",
            "failed",
            "cancelled",
            *REPORTED,
        }

    @abstractmethod
    def complete(self, attempts: Observations, exposures: pa.Table) -> Observations:
        """Add what only this rule needs of the exposures."""

    @abstractmethod
    def units_sql(self, signal: Signal) -> str:
        """Return the SQL that defines `units`, given `attempts`."""

    def observe(self, events: pa.Table) -> Observations:
        """Return the exposures, with their marks as label, and the name of their event as rank."""
        is_exposure = Coded.of(events["kind"]).where("exposure".__eq__)
        if not is_exposure.any():
            return together([])
        exposures = events if is_exposure.all() else events.filter(pa.array(is_exposure))
        attempts = replace(observe_rows(self.contract, exposures), rank=hash_texts(exposures["event"]))
        for column in REPORTED:
            attempts.label[np.asarray(exposures[column].is_valid())] = _Mark.NAMES_ROUTE
        for mark in (_Mark.FALLBACK_USED, _Mark.FAILED, _Mark.CANCELLED):
            attempts.label[is_set(exposures[mark.name.lower()])] |= mark.value
        return self.complete(attempts, exposures).at((attempts.variation >= 0) & ~is_excluded(self.contract, exposures))

    def attempts(self, seen: Observations, since: int) -> Observations:
        """Return the exposures from a time on that are no flag evaluations."""
        is_evaluation = find_evaluations(
            seen.variation,
            seen.rank,
            names_route=_has(seen, _Mark.NAMES_ROUTE),
            fell_back=_has(seen, _Mark.FALLBACK_USED),
            is_unanswered=_has(seen, _Mark.FAILED | _Mark.CANCELLED),
        )
        return seen.at(~is_evaluation & (seen.time >= since))

    def scale(self) -> Scale:
        rule = self.rule
        return Scale(self.title, "share", self.allowed, rule.window, rule.minimum_units, round_numbers(0.001, 1))

    def query(self, signal: Signal) -> str:
        return by_variation(self.affected(signal)[0], "avg(value) AS share")

    def affected(self, signal: Signal) -> tuple[str, str]:
        events = events_of(signal, "kind = 'exposure'", before=self.reach, after=self.rule.window)
        attempts = _ATTEMPTS.format(
            route=", ".join(REPORTED), events=events, is_excluded=is_excluded_sql(self.contract)
        )
        return f"{attempts}, {self.units_sql(signal)}", "nullif(value, 0)"


class Failures(RequestThreshold[FailureRule]):
    """Compares the failure rate, as `sinks.unit_values.requests` defines it, with a threshold."""

    kind = "failures"
    title = "Requests that failed"
    metric = Metric("failed", "", "failed", "proportion", "mean", NEVER, "decrease")

    @property
    def columns(self) -> set[str]:
        return super().columns | {"trace_id", "event_id", "checksum", "values"}

    def complete(self, attempts: Observations, exposures: pa.Table) -> Observations:
        trace = hash_texts(exposures["trace_id"])
        has_failed = _has(attempts, _Mark.FAILED | _Mark.CANCELLED * self.rule.cancelled)
        return replace(
            attempts, value=has_failed.astype(float), key=np.where(trace == NO_TRACE, duplicate_keys(exposures), trace)
        )

    def units(self, seen: Observations, since: int) -> SlidingUnits:
        rows = self.attempts(seen, since)
        failed, cancelled = _has(rows, _Mark.FAILED), _has(rows, _Mark.CANCELLED)
        last = find_last_attempts(rows.unit, rows.variation, rows.key, rows.time, failed=failed, cancelled=cancelled)
        return SlidingUnits.of_readings(self.metric, rows.at(last == np.arange(len(rows))).by_unit())

    def units_sql(self, signal: Signal) -> str:
        return _FAILED.format(
            has_failed="failed OR cancelled" if self.rule.cancelled else "failed", span=during(signal)
        )

    def finding(self, signal: Signal) -> str:
        requests = f"{percent(signal.evidence.numbers['share'])} of the requests of {self.name_units(signal)}"
        failed = "failed or were cancelled" if self.rule.cancelled else "failed"
        return f"{requests} {failed}{self.name_latest_share(signal)}; the threshold is {percent(self.bound)}"


def is_set(column: pa.ChunkedArray) -> Booleans:
    """Return a column of booleans, with false for null."""
    return np.asarray(pc.fill_null(column, fill_value=False))


def _has(attempts: Observations, marks: int) -> Booleans:
    return attempts.label & int(marks) > 0
