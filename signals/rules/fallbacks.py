"""Detects too many fallbacks: those that services report, and answers from another model than planned. Pure.

No pattern covers every alias of a model, so an unfamiliar name alone is no reason to roll back. An answer under another
name than planned counts only if:

- it is from another variation's model; or
- the planned model answered earlier in the events that the rule looks at.

Events that were read under another version of the flag file need the latter, since their route may have been another.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import IntEnum
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.figures import percent
from contracts.flag_files import FallbackRule
from contracts.flags import Contract, Metric, Route
from contracts.route_settings import STEP_MODELS, step_models
from signals.rules.detector import TimeRange, Watch, during
from signals.rules.requests import RequestThreshold, is_set
from signals.signal import Signal
from signals.statistics.windows import NEVER
from sinks.formats.arrays import Booleans, Coded
from sinks.query.sql_text import literal
from sinks.unit_values.observations import Observations
from sinks.unit_values.sliding import SlidingUnits

_ANSWERED: Final = "failed IS NOT TRUE AND cancelled IS NOT TRUE"
_OTHER_MODELS: Final = "other_models"
_CLASSIFIED: Final = ("variation", "model_route", "settings", "contract_version")

_UNITS: Final = """\
units AS (
  SELECT variation, unit_id, (bool_or({fell_back}) IS TRUE)::DOUBLE AS value
  FROM attempts
  WHERE {span}
  GROUP BY variation, unit_id
)"""


class _Answer(IntEnum):
    """What an exposure says about the model."""

    NONE = 0
    FALLBACK = 1
    PLANNED = 2
    OTHER_MODEL = 3
    UNKNOWN_NAME = 4


class Fallbacks(RequestThreshold[FallbackRule]):
    """Compares the share of units that got a fallback with what is allowed."""

    kind = "fallbacks"
    title = "Units that got a fallback"
    metric = Metric("fallback", "", "fallback_used", "proportion", "any", NEVER, "decrease")

    @property
    def columns(self) -> set[str]:
        return super().columns | {"contract_version"}

    def complete(self, attempts: Observations, exposures: pa.Table) -> Observations:
        variation, *others = (Coded.of(exposures[name]) for name in _CLASSIFIED)
        answers = variation.paired(*others).numbers(self._classify)
        answers[~is_answered(exposures)] = _Answer.NONE
        answers[is_set(exposures["fallback_used"])] = _Answer.FALLBACK
        return replace(attempts, value=answers.astype(float))

    def units(self, seen: Observations, since: int) -> SlidingUnits:
        fell_back = self._is_other_model(seen) | (seen.value == _Answer.FALLBACK)
        attempts = self.attempts(replace(seen, value=fell_back.astype(float)), since)
        return SlidingUnits.of_readings(self.metric, attempts.by_unit())

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        others = seen.at(self._is_other_model(seen))
        for place, watch in enumerate(super().watch(seen, stretch)):
            times = np.sort(others.time[others.variation == place])
            if not len(times):
                yield watch
                continue
            calls = np.searchsorted(times, watch.until) - np.searchsorted(times, watch.since)
            yield replace(watch, numbers={**watch.numbers, _OTHER_MODELS: calls.astype(float) * stretch.one_in})

    def finding(self, signal: Signal) -> str:
        units = f"{percent(signal.evidence.numbers['share'])} of {self.name_units(signal)}"
        return f"{units} got a fallback{self.name_latest_share(signal)}; the threshold is {percent(self.bound)}"

    def summary(self, signal: Signal) -> str:
        summary = super().summary(signal)
        if calls := signal.evidence.numbers.get(_OTHER_MODELS):
            summary += f"; another model answered {calls:,.0f} calls"
        return summary

    def _is_other_model(self, seen: Observations) -> Booleans:
        is_other: Booleans = seen.value == _Answer.OTHER_MODEL
        is_unknown = seen.value == _Answer.UNKNOWN_NAME
        if is_unknown.any():
            planned = seen.at(seen.value == _Answer.PLANNED)
            first_match = np.full(len(self.contract.variations), np.iinfo(np.int64).max)
            np.minimum.at(first_match, planned.variation, planned.time)
            is_other |= is_unknown & (seen.time >= first_match[seen.variation])
        return is_other

    def units_sql(self, signal: Signal) -> str:
        return _UNITS.format(fell_back=self._condition(signal), span=during(signal))

    def _condition(self, signal: Signal) -> str:
        """Return the same rule in SQL, with the model names of the signal's variation."""
        variation = signal.variation or ""
        route = self.contract.variations.get(variation, Route())
        if not signal.evidence.numbers.get(_OTHER_MODELS) or route.model_pattern is None:
            return "fallback_used"

        answered = f"variation = {literal(variation)} AND {_ANSWERED} AND model_route IS NOT NULL"
        is_planned = f"list_bool_and({_match_models([route])})"
        first_match = f"SELECT min(event_time) FROM attempts WHERE {answered} AND NOT fallback_used AND {is_planned}"  # noqa: S608 - `literal` escapes

        others = [other for other in _named_routes(self.contract) if other.model_pattern != route.model_pattern]
        is_known = f"list_bool_or({_match_models(others)})"
        is_certain = f"contract_version = {literal(self.contract.version)} AND ({is_known})"
        return (
            f"fallback_used OR ({answered} AND NOT {is_planned}\n"
            f"    AND ({is_certain}\n    OR event_time >= ({first_match})))"
        )

    def _classify(self, variation: str, model: str | None, settings: str | None, version: str | None) -> int:
        route = self.contract.variations.get(variation)
        if route is None or model is None:
            return _Answer.NONE
        others = [name for name in (model, *step_models(settings)) if not route.accepts_model(name)]
        if not others:
            return _Answer.PLANNED
        if version == self.contract.version and any(is_familiar(self.contract, name) for name in others):
            return _Answer.OTHER_MODEL
        return _Answer.UNKNOWN_NAME


def is_familiar(contract: Contract, model: str) -> bool:
    """Return whether a reported name is that of a model in the flag file."""
    return any(route.accepts_model(model) for route in _named_routes(contract))


def is_answered(exposures: pa.Table) -> Booleans:
    """Return which calls got an answer; the others may not know their model."""
    return ~is_set(exposures["failed"]) & ~is_set(exposures["cancelled"])


def _named_routes(contract: Contract) -> list[Route]:
    return [route for route in contract.variations.values() if route.model_pattern]


def _match_models(routes: Iterable[Route]) -> str:
    """Return a list in SQL that says of each model of an exposure whether it is one of these routes'."""
    pattern = "|".join(route.model_pattern or "" for route in routes)
    models = f"string_split(concat_ws(',', model_route, nullif(settings ->> '{STEP_MODELS}', '')), ',')"
    return f"[regexp_full_match(trim(model), {literal(pattern)}) FOR model IN {models}]"
