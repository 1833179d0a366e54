"""Detects too many fallbacks: those that services report, and answers from another model than planned. Pure.

No pattern covers every alias of a model, so an unfamiliar name alone is no reason to roll back. An answer under another
name than planned counts only if:

- it is from another variation's model; or
- the planned model answered earlier in the events that the rule looks at.

Events that were read under another version of the flag file need the latter, since their route may have been another.
"""

from collections.abc import Iterator
from dataclasses import replace
from enum import IntEnum
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flag_files import FallbackRule
from contracts.flags import Contract, Route
from signals.rules.detector import TimeRange, Watch, events_of
from signals.rules.thresholds import MarkedExposures, is_set
from signals.signal import Signal
from signals.statistics.windows import Observations
from sinks.formats.arrays import Booleans, Coded
from sinks.query.sql_text import literal

_ANSWERED: Final = "failed IS NOT TRUE AND cancelled IS NOT TRUE"
_OTHER_MODELS: Final = "other_models"


class _Answer(IntEnum):
    """What an exposure says about the model."""

    NONE = 0
    FALLBACK = 1
    PLANNED = 2
    OTHER_MODEL = 3
    UNKNOWN_NAME = 4


class Fallbacks(MarkedExposures[FallbackRule]):
    """Compares the share of units that got a fallback with what is allowed."""

    kind = "fallbacks"
    column = "fallback_used"
    title = "Units that got a fallback"
    have = "got a fallback"

    def observe(self, events: pa.Table) -> Observations:
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        variation = Coded.of(exposures["variation"])
        calls = variation.paired(Coded.of(exposures["model_route"]), Coded.of(exposures["contract_version"]))

        answers = calls.numbers(self._classify)
        answers[~is_answered(exposures)] = _Answer.NONE
        answers[is_set(exposures["fallback_used"])] = _Answer.FALLBACK
        return self.as_observations(exposures, answers.astype(float))

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        is_other = self._is_other_model(seen)
        fell_back = is_other | (seen.value == _Answer.FALLBACK)
        others = seen.at(is_other)

        watches = super().watch(replace(seen, value=fell_back.astype(float)), stretch)
        for place, watch in enumerate(watches):
            times = np.sort(others.time[others.variation == place])
            if not len(times):
                yield watch
                continue
            calls = np.searchsorted(times, watch.until) - np.searchsorted(times, watch.since)
            yield replace(watch, numbers={**watch.numbers, _OTHER_MODELS: calls.astype(float) * stretch.one_in})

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

    def condition(self, signal: Signal) -> str:
        """Return the same rule in SQL, with the model names of the signal's variation."""
        variation = signal.variation or ""
        route = self.contract.variations.get(variation, Route())
        if not signal.evidence.numbers.get(_OTHER_MODELS) or route.model_pattern is None:
            return self.column

        answered = f"variation = {literal(variation)} AND {_ANSWERED} AND model_route IS NOT NULL"
        is_planned = _runs(route)
        earlier = events_of(signal, f"{answered} AND NOT fallback_used AND {is_planned}", before=self.reach)
        first_match = f"SELECT min(event_time) FROM all_events WHERE {earlier}"  # noqa: S608 - `literal` escapes

        is_known = " OR ".join(dict.fromkeys(map(_runs, _named_routes(self.contract))))
        is_certain = f"contract_version = {literal(self.contract.version)} AND ({is_known})"
        return (
            f"fallback_used OR ({answered} AND NOT {is_planned}\n"
            f"    AND ({is_certain}\n    OR event_time >= ({first_match})))"
        )

    def _classify(self, variation: str, model: str | None, version: str | None) -> int:
        route = self.contract.variations.get(variation)
        if route is None or model is None:
            return _Answer.NONE
        if route.accepts_model(model):
            return _Answer.PLANNED
        if version == self.contract.version and is_familiar(self.contract, model):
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


def _runs(route: Route) -> str:
    return f"regexp_full_match(model_route, {literal(route.model_pattern or '')})"
