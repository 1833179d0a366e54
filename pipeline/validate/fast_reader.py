"""Fast readers of events: msgspec structs made from the pydantic models.

A struct accepts at most what its model accepts, and reads the same values, so it can be tried first. It also knows the
names of metrics, and the few values that fields such as the flag have; so msgspec creates no new strings for them. It
learns these names from events that the model accepted, up to a limit.
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin

import msgspec
from pydantic import StringConstraints

from contracts.events import MODELS, Event, EventTime, ListedCall, ListedCalls, Number, Outcome
from contracts.times import format_time
from contracts.wire.columns import Kind
from contracts.wire.limits import MAX_LISTED_CALLS
from contracts.wire.spellings import canonical_field

Struct = Any  # a struct made at run time: fields of the model in snake_case, and `metric_0`, `metric_1`, ...

# The maximum number of known values per field. Beyond it, the field accepts any text, which takes 0.03 µs longer.
_MAX_VALUES: Final = 256
# The limit on struct fields for metrics that no flag file names. Events with further metrics are parsed by the slower
# pydantic model.
_MAX_METRICS: Final = 64

_LEARNED_FIELDS: Final[tuple[str, ...]] = (
    "event",
    "flag_key",
    "experiment_key",
    "variation",
    "assignment_unit",
    "model_route",
    "prompt_version",
    "retrieval_profile",
    "guardrail",
)

_NOT_LEARNED_YET: Final = "\0"
"""A placeholder value, because a Literal type cannot be empty. The pydantic model accepts this value too."""


class StructField(NamedTuple):
    """A field of a struct, as `msgspec.defstruct` takes it."""

    attribute: str
    type: Any
    default: Any = msgspec.NODEFAULT


class FastReader:
    """Parses one kind of event from JSON with msgspec, which is faster than the pydantic model."""

    decode: Callable[[Any], Struct]
    """Parses a JSON text. Raises an exception of any type if the text needs the pydantic model's validation."""

    validate: Callable[[Struct], Struct]
    """Validates a struct of another type that has the same fields, and returns the event. Raises like `decode`."""

    fields: Mapping[str, StructField]
    """The fields of the struct, by their names in JSON."""

    metrics: tuple[str, ...]
    """The numeric fields of outcomes that the struct has. If these are `cost` and `solved`, `metric_0` is the cost."""

    blank: Struct
    """A placeholder for refused records: an event with empty names, which match no contract."""

    def __init__(self, kind: Kind, metrics: Iterable[str] = ()) -> None:
        """`metrics` are the outcome fields that flag files read. Other names and values are added by `learn`."""
        self._model = MODELS[kind]
        model_fields = self._model.model_fields

        self.metrics = tuple(sorted(filter(_can_be_struct_field, {*metrics}))) if kind == "outcome" else ()
        self._max_metrics = len(self.metrics) + _MAX_METRICS

        self._known_values = {name: {_NOT_LEARNED_YET} for name in _LEARNED_FIELDS if name in model_fields}
        """The values that each field has had in valid events, such as `control` and `candidate` for `variation`."""
        self._define_structs()

    def learn(self, event: Event) -> None:
        """Extend the struct type to accept the metric names and field values of a validated event, up to the limits."""
        changed = False
        for name, values in self._known_values.items():
            value = getattr(event, name)
            if value is not None and value not in values and len(values) <= _MAX_VALUES:
                values.add(value)
                changed = True
        if isinstance(event, Outcome):
            new_metrics = sorted(filter(_can_be_struct_field, set(event.metrics).difference(self.metrics)))
            if new_metrics and len(self.metrics) + len(new_metrics) <= self._max_metrics:
                self.metrics = (*self.metrics, *new_metrics)
                changed = True
        if changed:
            self._define_structs()

    def to_struct(self, event: Event) -> Struct:
        """Convert a pydantic event to a struct. Metrics without a struct field go into the dictionary `others`."""
        fields = {name: getattr(event, name) for name in type(event).model_fields}
        if event.timestamp is not None:
            fields["timestamp"] = format_time(event.timestamp, "microseconds")
        if calls := fields.get("listed_calls"):
            fields["listed_calls"] = [_CallStruct(**dict(call)) for call in calls]
        metrics = event.metrics if isinstance(event, Outcome) else {}
        fields |= {f"metric_{i}": metrics[name] for i, name in enumerate(self.metrics) if name in metrics}
        return self.wide_struct(**fields, others={name: metrics[name] for name in metrics if name not in self.metrics})

    def with_values(self, event: Struct, values: dict[str, float]) -> Struct:
        """Return a copy of a valid event with further values, which have no struct field."""
        fields = msgspec.structs.asdict(event)
        if len(fields) > len(self.fields):  # it has values already, or fields of a producer's spelling
            fields = {field.attribute: fields[field.attribute] for field in self.fields.values()}
        return self.wide_struct(**fields, others=getattr(event, "others", {}) | values)

    def _define_structs(self) -> None:
        self.fields = {str(info.alias): self._define_field(name) for name, info in self._model.model_fields.items()}
        self.fields |= {name: StructField(f"metric_{i}", bool | float, math.nan) for i, name in enumerate(self.metrics)}
        struct = define_struct(self.fields)
        self.wide_struct = msgspec.defstruct(
            f"Wide{self._model.__name__}",
            [("others", dict[str, float])],
            bases=(struct,),
            rename={"others": ""},  # the empty name cannot collide with a metric's name
            kw_only=True,
            gc=False,
        )
        self.decode = msgspec.json.Decoder(struct).decode
        by_attribute = {field.attribute: field for field in self.fields.values()}
        by_attribute["timestamp"] = StructField("timestamp", str | int | None)  # text, or µs
        self.validate = partial(msgspec.convert, type=define_struct(by_attribute), from_attributes=True)
        required = {name for name, info in self._model.model_fields.items() if info.is_required()}
        self.blank = struct(**dict.fromkeys({*required, "variation"}, ""))

    def _define_field(self, name: str) -> StructField:
        info = self._model.model_fields[name]
        hint = Annotated[info.annotation, *info.metadata] if info.metadata else info.annotation
        field_type = _to_msgspec_type(hint)
        values = self._known_values.get(name, set())
        if 0 < len(values) <= _MAX_VALUES:
            field_type = Literal[tuple(sorted(values))]
            field_type = field_type | None if not info.is_required() else field_type
        return StructField(name, field_type) if info.is_required() else StructField(name, field_type, None)


def define_struct(fields: Mapping[str, StructField]) -> type[Struct]:
    """Return a struct that has exactly these fields, given by their names in JSON."""
    names = {field.attribute: name for name, field in fields.items()}
    # Structs cannot be part of reference cycles. Without garbage collection they take 0.1 µs less.
    return msgspec.defstruct("Event", fields.values(), rename=names, kw_only=True, forbid_unknown_fields=True, gc=False)


def is_plain_name(name: str) -> bool:
    """Return whether the name needs no escapes in JSON, as msgspec requires of field names."""
    return json.dumps(name, ensure_ascii=False) == f'"{name}"'


def _can_be_struct_field(metric: str) -> bool:
    """Return whether a name is always a metric. `event_id` is not: in some outcomes, it is also the `eventId`."""
    return is_plain_name(metric) and canonical_field("outcome", metric) is None


def _to_msgspec_type(hint: Any) -> Any:  # noqa: ANN401 -- types are values here
    """Return the msgspec type that reads the same as the type of a model's field; TypeError if there is none."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    msgspec_type: Any
    if hint == EventTime:
        msgspec_type = str  # `contracts.times` later parses the whole column at once
    elif hint == Number:
        msgspec_type = bool | float
    elif hint == ListedCalls:
        msgspec_type = Annotated[list[_CallStruct], msgspec.Meta(max_length=MAX_LISTED_CALLS)]  # type: ignore[valid-type]
    elif origin is Annotated:
        msgspec_type = Annotated[_to_msgspec_type(arguments[0]), _length_constraint(*arguments[1:])]
    elif origin in (Union, UnionType):
        msgspec_type = Union[tuple(map(_to_msgspec_type, arguments))]  # noqa: UP007 -- the number of members varies
    elif origin is dict:
        msgspec_type = dict[_to_msgspec_type(arguments[0]), _to_msgspec_type(arguments[1])]  # type: ignore[misc]
    elif origin is tuple and arguments[1:] == (...,):
        msgspec_type = list[_to_msgspec_type(arguments[0])]  # type: ignore[misc]
    elif origin is Literal or hint in (str, bool, float, NoneType):
        msgspec_type = hint
    else:
        raise TypeError(f"no struct field reads {hint} as its model does")
    return msgspec_type


def _length_constraint(*constraints: object) -> msgspec.Meta:
    match constraints:
        case (StringConstraints(min_length=minimum, max_length=maximum) as lengths,) if lengths == StringConstraints(
            min_length=minimum, max_length=maximum
        ):
            return msgspec.Meta(min_length=minimum, max_length=maximum)
    raise TypeError(f"no struct field checks {constraints} as its model does")


_CallStruct: Final = msgspec.defstruct(
    "ListedCall",
    [(name, _to_msgspec_type(info.annotation), None) for name, info in ListedCall.model_fields.items()],
    rename="camel",
    forbid_unknown_fields=True,
    omit_defaults=True,
    gc=False,
)
