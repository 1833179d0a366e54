"""Finds the units that got a fallback: either the service reported it, or an unplanned model answered.

No pattern covers every alias of a model, so an unfamiliar name alone is no reason to roll back. An answer with an
unplanned model name counts only if:

- it is from another variation's model; or
- the planned model answered earlier in the events that the rule looks at.

For events read under another version of the flag file, only the second case counts: their route may have differed.
"""

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import Contract, Metric, Route
from contracts.route_settings import STEP_MODELS, step_models
from signals.unit_values.attempts import (
    ATTEMPT_COLUMNS,
    is_answered,
    is_set,
    observe_attempts,
    without_evaluations,
)
from signals.unit_values.observations import EventArrays
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Booleans, DictionaryColumn
from sinks.sql_text import literal
from unit_metrics.kernel.arrays import NEVER

GOT_FALLBACK: Final = Metric("fallback", "", "fallback_used", "proportion", "any", NEVER, "decrease")

FALLBACK_COLUMNS: Final = ATTEMPT_COLUMNS | {"contract_version"}

_ANSWERED: Final = "failed IS NOT TRUE AND cancelled IS NOT TRUE"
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


def observe_answers(contract: Contract, exposures: pa.Table) -> EventArrays:
    """Return the attempts, with an `_Answer` as the value of each attempt."""
    variation, *others = (DictionaryColumn.encode(exposures[name]) for name in _CLASSIFIED)
    answers = variation.zip_with(*others).map_to_integers(partial(_classify, contract))
    answers[~is_answered(exposures)] = _Answer.NONE
    answers[is_set(exposures["fallback_used"])] = _Answer.FALLBACK
    return observe_attempts(contract, exposures, answers.astype(float))


def fallback_units(answers: EventArrays, since: int) -> SlidingUnits:
    """Return whether each unit got a fallback, in the spans that begin at or after `since`."""
    fell_back = is_other_model(answers) | (answers.value == _Answer.FALLBACK)
    attempts = without_evaluations(replace(answers, value=fell_back.astype(float)), since)
    return SlidingUnits.of_readings(GOT_FALLBACK, attempts.by_unit())


def is_other_model(answers: EventArrays) -> Booleans:
    is_other: Booleans = answers.value == _Answer.OTHER_MODEL
    is_unknown = answers.value == _Answer.UNKNOWN_NAME
    if is_unknown.any():
        planned = answers.at(answers.value == _Answer.PLANNED)
        first_match = np.full(answers.variation.max() + 1, NEVER)
        np.minimum.at(first_match, planned.variation, planned.time)
        is_other |= is_unknown & (answers.time >= first_match[answers.variation])
    return is_other


def is_declared_model(contract: Contract, model: str) -> bool:
    """Return whether a reported name is that of a model in the flag file."""
    return any(route.accepts_model(model) for route in _named_routes(contract))


def fallback_units_sql(contract: Contract, span: str, variation: str | None) -> str:
    """Return the SQL that defines `units` from `attempts`. Model names are checked only for `variation`."""
    route = contract.variations.get(variation or "", Route())
    if variation is None or route.model_pattern is None:
        return _UNITS.format(fell_back="fallback_used", span=span)

    answered = f"variation = {literal(variation)} AND {_ANSWERED} AND model_route IS NOT NULL"
    is_planned = f"list_bool_and({_match_models([route])})"
    first_match = f"SELECT min(event_time) FROM attempts WHERE {answered} AND NOT fallback_used AND {is_planned}"  # noqa: S608 - `literal` escapes

    others = [other for other in _named_routes(contract) if other.model_pattern != route.model_pattern]
    is_certain = f"contract_version = {literal(contract.version)} AND (list_bool_or({_match_models(others)}))"
    is_other = f"{answered} AND NOT {is_planned}\n    AND ({is_certain}\n    OR event_time >= ({first_match}))"
    return _UNITS.format(fell_back=f"fallback_used OR ({is_other})", span=span)


def _classify(contract: Contract, variation: str, model: str | None, settings: str | None, version: str | None) -> int:
    route = contract.variations.get(variation)
    if route is None or model is None:
        return _Answer.NONE
    others = [name for name in (model, *step_models(settings)) if not route.accepts_model(name)]
    if not others:
        return _Answer.PLANNED
    if version == contract.version and any(is_declared_model(contract, name) for name in others):
        return _Answer.OTHER_MODEL
    return _Answer.UNKNOWN_NAME


def _named_routes(contract: Contract) -> list[Route]:
    return [route for route in contract.variations.values() if route.model_pattern]


def _match_models(routes: Iterable[Route]) -> str:
    """Return SQL for a list with one boolean per model of an exposure: whether any of these routes accepts it."""
    pattern = "|".join(route.model_pattern or "" for route in routes)
    models = f"string_split(concat_ws(',', model_route, nullif(settings ->> '{STEP_MODELS}', '')), ',')"
    return f"[regexp_full_match(trim(model), {literal(pattern)}) FOR model IN {models}]"
