"""JSON Schemas (draft 2020-12) of the events and of the flag file, for producers, editors and other tools.

They are generated from the models that validate records and files. With contracts given, the schemas of events name
their flags, experiments and variations, and describe their metrics. A JSON Schema cannot express every rule, so it
accepts a little more: February 30, times in the future, windows of more than 90 days, and names that the flag file does
not define.
"""

import hashlib
from collections.abc import Iterable
from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema

from contracts.events import MODELS, UNIT_ALONE, UnassignedRequest
from contracts.flag_files.fields import FlagFile
from contracts.flag_files.reader import PROPORTION_AGGREGATES
from contracts.flags import ROUTE_DIMENSIONS, Contract, ContractBook
from contracts.wire.columns import Kind
from operations.source_files.fields import SourceFile

Schema = dict[str, Any]

_ANCHORS: Final = {"patternProperties": {"^x-": True}}  # top-level keys that only hold anchors
_DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
_BASE: Final = "urn:evidence:schema:"

_ROUTE_DESCRIPTION: Final = (
    "What really ran. A value that differs from the variation's route is accepted, but the fact is marked route_drift."
)


class _WithoutFieldTitles(GenerateJsonSchema):
    """Schemas without a title for each field: it would only repeat the field's name."""

    def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ANN401, ARG002 - the parent's signature
        return False


def event_schema(kind: Kind, book: ContractBook | None = None) -> Schema:
    """Return the schema of one kind of event on the wire.

    With contracts, it accepts only their flags and variations.
    """
    schema: Schema = MODELS[kind].model_json_schema(by_alias=True, schema_generator=_WithoutFieldTitles)
    if not book:
        return {"$schema": _DIALECT, "$id": f"{_BASE}{kind}", **schema}
    contracts = sorted(book, key=lambda contract: contract.flag_key)
    properties = schema["properties"]
    properties["flagKey"]["enum"] = [*sorted(book.flags), None]
    properties["experimentKey"]["enum"] = [*sorted(book.experiments), None]
    names = sorted({name for contract in book for name in contract.variations})
    schema["anyOf"] = [way for contract in contracts for way in _ways_to_name(contract)]
    if kind == "exposure":
        properties["variation"]["enum"] = names
        _name_routes(properties, book)
    else:
        properties["variation"]["enum"] = [*names, None]
        schema["anyOf"].append(UNIT_ALONE)
    if kind == "outcome":
        schema["properties"] = properties | _metrics(contracts, schema["additionalProperties"])
    digest = hashlib.sha256(",".join(contract.version for contract in contracts).encode()).hexdigest()[:16]
    return {"$schema": _DIALECT, "$id": f"{_BASE}{kind}:{digest}", **schema}


def unassigned_request_schema() -> Schema:
    """Return the schema of the outcome that stands for a request without a variation."""
    schema: Schema = UnassignedRequest.model_json_schema(by_alias=True, schema_generator=_WithoutFieldTitles)
    return {"$schema": _DIALECT, "$id": f"{_BASE}unassigned-request", **schema}


def flag_file_schema() -> Schema:
    """Return the schema of a flag file, as a YAML 1.2 reader or an editor sees it."""
    schema: Schema = FlagFile.model_json_schema(by_alias=True, schema_generator=_WithoutFieldTitles)
    parts: Schema = schema["$defs"]
    parts["Flag"] |= _typed_variations(parts["Flag"])
    parts["MetricDefinition"]["allOf"] = list(_METRIC_RULES)
    by_trace = {"allOf": [_has("trace", _TEXT), _without("unit", "time")]}
    by_unit = {"allOf": [_has("unit", _TEXT), _has("time", _TEXT), _without("trace")]}
    parts["TableColumns"]["oneOf"] = [by_unit, by_trace]
    parts["MetricRule"]["oneOf"] = [_only_first_of("above", "below"), _only_first_of("below", "above")]
    for name in ("attributes", "guardrailMetrics"):
        rule = parts["Experiment"]["properties"][name]
        next((part for part in rule.get("anyOf", ()) if part.get("type") == "array"), rule)["uniqueItems"] = True
    return {"$schema": _DIALECT, "$id": f"{_BASE}flag-file", **schema, **_ANCHORS}


def source_file_schema() -> Schema:
    """Return the schema of a source file. It does not know which fields each kind of event needs."""
    schema: Schema = SourceFile.model_json_schema(by_alias=True, schema_generator=_WithoutFieldTitles)
    return {"$schema": _DIALECT, "$id": f"{_BASE}source-file", **schema, **_ANCHORS}


def _ways_to_name(contract: Contract) -> list[Schema]:
    """Return a schema for each way to name a contract: by flag key, or by experiment key with an optional flag key."""
    names = {"variation": {"enum": list(contract.variations)}}
    by_flag = {"flagKey": {"const": contract.flag_key}, "experimentKey": {"type": "null"}, **names}
    ways: list[Schema] = [{"required": ["flagKey", "variation"], "properties": by_flag}]
    if contract.experiment_key is not None:
        keys = {"experimentKey": {"const": contract.experiment_key}, "flagKey": {"enum": [contract.flag_key, None]}}
        ways.append({"required": ["experimentKey", "variation"], "properties": keys | names})
    return ways


def _name_routes(properties: Schema, book: ContractBook) -> None:
    for field, wire in ROUTE_DIMENSIONS.items():
        routes = {getattr(route, field) for contract in book for route in contract.variations.values()}
        properties[wire] |= {"description": _ROUTE_DESCRIPTION} | _examples(routes)
    units = {contract.assignment_unit for contract in book}
    properties["assignmentUnit"] |= _examples(units)


def _examples(values: Iterable[str | None]) -> Schema:
    known = sorted(value for value in values if value is not None)
    return {"examples": known} if known else {}


def _metrics(contracts: Iterable[Contract], number: Schema) -> Schema:
    """Return a property for each field that a metric reads; other numbers are allowed too."""
    fields: dict[str, list[str]] = {}
    known = {info.alias for info in MODELS["outcome"].model_fields.values()}
    for contract in contracts:
        for metric in contract.fact_metrics:
            if metric.field is not None and metric.field not in known:
                reader = f"{metric.name} of {contract.flag_key} ({metric.kind}, {metric.written_aggregate})"
                fields.setdefault(metric.field, []).append(reader)
    return {name: {**number, "description": f"Read by {'; '.join(by)}."} for name, by in sorted(fields.items())}


# rules that the models leave to contracts.flag_files.reader


def _typed_variations(flag: Schema) -> Schema:
    """Return the rule that each variation is a route, or a value of the flag's type."""
    variations = dict(flag["properties"]["variations"])
    route, _ = variations.pop("additionalProperties")["oneOf"]
    kinds = {
        "json": False,
        "string": {"type": "string", "minLength": 1},
        "boolean": {"type": "boolean"},
        "number": {"type": "number"},
    }
    return {
        "properties": flag["properties"] | {"variations": variations},
        "allOf": [
            {
                "if": {"properties": {"type": {"const": kind}}, "required": ["type"]},
                "then": {"properties": {"variations": {"additionalProperties": {"anyOf": [route, value]}}}},
            }
            for kind, value in kinds.items()
        ],
    }


def _has(name: str, rule: Schema) -> Schema:
    return {"properties": {name: rule}, "required": [name]}


def _without(*names: str) -> Schema:
    return {"properties": {name: {"type": "null"} for name in names}}


def _requires_value(with_value: Schema, without_value: Schema) -> Schema:
    """Return the rule that a metric has a value to read, unless it only counts events."""
    return {
        "if": _has("aggregate", {"const": "happened"}),
        "then": without_value,
        "else": {"anyOf": [with_value, _has("aggregate", {"const": "count"})]},
    }


_TEXT: Final = {"type": "string"}

_METRIC_RULES: Final[tuple[Schema, ...]] = (
    {
        "if": _has("guardrail", _TEXT),
        "then": _without("event", "field", "table", "columns"),
        "else": {
            "if": _has("table", _TEXT),
            "then": {
                **_without("event", "field"),
                **_requires_value(
                    _has("columns", _has("value", _TEXT)), {"properties": {"columns": _without("value")}}
                ),
                "required": ["columns"],
            },
            "else": {
                **_without("table", "columns"),
                **_requires_value(_has("field", _TEXT), _without("field")),
                "allOf": [_has("event", _TEXT)],
            },
        },
    },
    {
        "if": _has("kind", {"const": "proportion"}),
        "then": {"properties": {"aggregate": {"enum": sorted(PROPORTION_AGGREGATES)}}},
        "else": {"properties": {"aggregate": {"not": {"const": "happened"}}}},
    },
    {
        "if": _has("kind", {"const": "quantile"}),
        "then": _has("quantile", {"type": "number"}),
        "else": {"properties": {"quantile": {"type": "null"}, "aggregate": {"not": {"const": "each_weighted"}}}},
    },
)


def _only_first_of(present: str, absent: str) -> Schema:
    return {"required": [present], "properties": {present: {"type": "number"}, absent: {"type": "null"}}}
