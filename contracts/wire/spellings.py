"""The names of the standard fields, and the spellings in which they are accepted.

Case, `_` and `-` do not matter in a standard name: `unit_id` and `UnitID` are `unitId`, and `latency_ms` is
`latencyMs`. The name of a custom field must match exactly.

Workers store the fields of all events in columns. They store the call fields among an outcome's values, under the
names that were sent. So readers of values resolve the spelling, which also covers the events of earlier versions.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from contracts.events import MODELS
from contracts.metrics.request_fields import CALL_FIELDS
from contracts.wire.kinds import Kind
from contracts.wire.markers import UNREADABLE_PREFIX

EVENT_FIELDS: Final[Mapping[Kind, frozenset[str]]] = {
    kind: frozenset(str(info.alias) for info in model.model_fields.values()) for kind, model in MODELS.items()
}


@lru_cache(maxsize=1024)
def normalise_name(name: str) -> str:
    """Return `unitid` for `unitId`, `unit_id` and `UnitID`."""
    return name.replace("_", "").replace("-", "").lower()


def canonical_field(kind: Kind, name: str) -> str | None:
    """Return the standard name of an event field, such as `unitId` for `unit_id`; None for any other field."""
    return _EVENT_FIELDS_BY_SPELLING[kind].get(normalise_name(name))


def call_field(name: str | None) -> str | None:
    """Return the standard name of a call field, such as `latencyMs` for `latency_ms`; None for any other field."""
    return _CALL_FIELDS_BY_SPELLING.get(normalise_name(name or ""))


def is_same_field(name: str, other: str | None) -> bool:
    """Return whether two names of an outcome's values are equal, or are spellings of the same call field."""
    return (call_field(name) or name) == (call_field(other) or other)


def other_spellings(field: str | None, names: Iterable[str]) -> list[str]:
    """Return the names that stand in for a field in an outcome that lacks it. The first that the outcome has counts."""
    standard_name = call_field(field)
    return (
        sorted(name for name in names if name != field and call_field(name) == standard_name) if standard_name else []
    )


def find_number(values: Mapping[str, float], field: str) -> float | None:
    """Return a field among an event's values, in any accepted spelling; None if the event lacks the field."""
    if field in values:
        return values[field]
    return next((values[name] for name in other_spellings(field, values)), None)


_EVENT_FIELDS_BY_SPELLING: Final = {
    kind: {normalise_name(name): name for name in names} for kind, names in EVENT_FIELDS.items()
}
# The relay's mark of an unreadable field has the spelling of that field.
_CALL_FIELDS_BY_SPELLING: Final = {
    normalise_name(prefix + name): prefix + name for name in CALL_FIELDS for prefix in ("", UNREADABLE_PREFIX)
}
