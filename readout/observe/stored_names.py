"""Translates between the field names of `readout.observed` and the names in saved readouts, which never change."""

from collections.abc import Mapping
from typing import Any, Final

from msgspec import inspect

from readout.observed import MetricSample, MetricStats, ObservedRelease, RequestStats, SourceCoverage

_STORED_NAMES: Final[Mapping[type, Mapping[str, str]]] = {
    MetricSample: {
        "summary": "arm",
        "units_with_rows": "read",
        "value_share": "known",
        "quantile_limits": "ladder",
        "undiluted_limits": "undiluted",
        "units_with_zero": "cleared",
        "failed_share": "failed",
        "unserved_share": "unserved",
        "missing_field_share": "lacking",
        "excused_field_share": "lacking_failed",
        "later_call_share": "further",
        "missing_event_share": "unreported",
        "extra_event_share": "surplus",
        "effective_calls": "independent",
    },
    SourceCoverage: {"has_open_gap": "has_tail"},
    MetricStats: {"customers": "entered", "new_customers_per_unit": "arrivals", "dominant_units": "dominants"},
    RequestStats: {
        "own_route_share": "own_route",
        "control_route_share": "control_route",
        "recent_own_route_share": "own_route_lately",
        "unknown_route_share": "unreported",
    },
    ObservedRelease: {"first_entry": "first", "last_entry": "last", "candidates": "trials", "share_metrics": "shares"},
}
"""For each class: the stored name of each field that has another name in the code."""


def to_stored_names(release: object) -> object:
    """Return the JSON value of an `ObservedRelease` with the field names of a saved file."""
    return _rename(release, inspect.type_info(ObservedRelease), _STORED_NAMES)


def from_stored_names(release: object) -> object:
    """Return the JSON value of a saved `ObservedRelease` with the field names of the code."""
    code_names = {cls: {stored: name for name, stored in names.items()} for cls, names in _STORED_NAMES.items()}
    return _rename(release, inspect.type_info(ObservedRelease), code_names)


def _rename(value: Any, type_: inspect.Type, new_names: Mapping[type, Mapping[str, str]]) -> object:  # noqa: ANN401 - JSON
    """Rename the fields in a JSON value, at any depth.

    The type tells fields from the keys of mappings, so a metric that is called `first` keeps its name.
    """
    match type_, value:
        case inspect.UnionType(types=types), _:
            for alternative in types:
                value = _rename(value, alternative, new_names)
        case inspect.CollectionType(item_type=item_type), list():
            value = [_rename(item, item_type, new_names) for item in value]
        case inspect.DictType(value_type=item_type), dict():
            value = {key: _rename(item, item_type, new_names) for key, item in value.items()}
        case inspect.NamedTupleType(fields=fields), list() if len(value) == len(fields):
            value = [_rename(item, field.type, new_names) for item, field in zip(value, fields, strict=True)]
        case inspect.DataclassType(cls=cls, fields=fields), dict():
            names = new_names.get(cls, {})
            field_types = {field.name: field.type for field in fields}
            renamed = {}
            for name, item in value.items():
                new_name = names.get(name, name)
                # `field_types` has the code's names: the old name when saving, and the new name when loading.
                item_type = field_types.get(name) or field_types.get(new_name, inspect.AnyType())
                renamed[new_name] = _rename(item, item_type, new_names)
            value = renamed
        case _:
            pass  # has no fields to rename
    return value
