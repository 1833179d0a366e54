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

from contracts.columns import Kind
from contracts.events import MODELS, Event, EventTime, Number, Outcome
from contracts.times import format_time

Struct = Any  # a struct made at run time: fields of the model in snake_case, and `metric_0`, `metric_1`, ...

_MOST_VALUES: Final = 256  # learned for one field; with more, any text is read, which takes 0.03 µs longer
_MOST_METRICS: Final = 64  # learned beside those in flag files; the model reads outcomes with others

_NAMES: Final = (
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
"""Makes a Literal before anything is learned, as it needs at least one value. The model accepts it too."""


class StructField(NamedTuple):
    """A field of a struct, as `msgspec.defstruct` takes it."""

    attribute: str
    type: Any
    default: Any = msgspec.NODEFAULT


class FastReader:
    """Reads one kind of event."""

    decode: Callable[[Any], Struct]
    """Returns the event in a JSON text. Raises an exception of any type for texts that the model must judge."""

    checked: Callable[[Struct], Struct]
    """Returns the event in another struct with the same fields, or raises like `decode`."""

    fields: Mapping[str, StructField]
    """The fields of the struct, by their names in JSON."""

    blank: Struct
    """An event with empty names, which no contract has. A new one is made whenever names are learned."""

    def __init__(self, kind: Kind, metrics: Iterable[str] = ()) -> None:
        """Start with these names of metrics, if the kind has metrics."""
        self._model = MODELS[kind]
        names = set(metrics).difference(info.alias for info in self._model.model_fields.values())
        self.metrics: tuple[str, ...] = tuple(sorted(filter(is_plain, names))) if kind == "outcome" else ()
        self._most_metrics = len(self.metrics) + _MOST_METRICS
        self._values: dict[str, set[str]] = {
            name: {_NOT_LEARNED_YET} for name in _NAMES if name in self._model.model_fields
        }
        self._make()

    def learn(self, event: Event) -> None:
        """Learn the new names in the event, unless there are too many."""
        changed = False
        for name, values in self._values.items():
            value = getattr(event, name)
            if value is not None and value not in values and len(values) <= _MOST_VALUES:
                values.add(value)
                changed = True
        if isinstance(event, Outcome):
            new = sorted(filter(is_plain, set(event.metrics).difference(self.metrics)))
            if new and len(self.metrics) + len(new) <= self._most_metrics:
                self.metrics = (*self.metrics, *new)
                changed = True
        if changed:
            self._make()

    def struct_of(self, event: Event) -> Struct:
        """Return an event of the model as a struct; metrics that have no field are in `others`."""
        fields = {name: getattr(event, name) for name in type(event).model_fields}
        if event.timestamp is not None:
            fields["timestamp"] = format_time(event.timestamp, "microseconds")
        found = event.metrics if isinstance(event, Outcome) else {}
        fields |= {f"metric_{i}": found[name] for i, name in enumerate(self.metrics) if name in found}
        return self.wide(**fields, others={name: found[name] for name in found if name not in self.metrics})

    def _make(self) -> None:
        self.fields = {str(info.alias): self._field(name) for name, info in self._model.model_fields.items()}
        self.fields |= {name: StructField(f"metric_{i}", bool | float, math.nan) for i, name in enumerate(self.metrics)}
        struct = define_struct(self.fields)
        self.wide = msgspec.defstruct(
            f"Wide{self._model.__name__}",
            [("others", dict[str, float])],
            bases=(struct,),
            rename={"others": ""},  # the one name that no metric has
            kw_only=True,
            gc=False,
        )
        self.decode = msgspec.json.Decoder(struct).decode
        by_attribute = {field.attribute: field for field in self.fields.values()}
        by_attribute["timestamp"] = StructField("timestamp", str | int | None)  # text, or µs
        self.checked = partial(msgspec.convert, type=define_struct(by_attribute), from_attributes=True)
        required = {name for name, info in self._model.model_fields.items() if info.is_required()}
        self.blank = struct(**dict.fromkeys({*required, "variation"}, ""))

    def _field(self, name: str) -> StructField:
        info = self._model.model_fields[name]
        hint = Annotated[info.annotation, *info.metadata] if info.metadata else info.annotation
        kind = _fast(hint)
        values = self._values.get(name, set())
        if 0 < len(values) <= _MOST_VALUES:
            kind = Literal[tuple(sorted(values))]
            kind = kind | None if not info.is_required() else kind
        return StructField(name, kind) if info.is_required() else StructField(name, kind, None)


def define_struct(fields: Mapping[str, StructField]) -> type[Struct]:
    """Return a struct that has exactly these fields, given by their names in JSON."""
    names = {field.attribute: name for name, field in fields.items()}
    # Structs cannot be part of reference cycles. Without garbage collection they take 0.1 µs less.
    return msgspec.defstruct("Event", fields.values(), rename=names, kw_only=True, forbid_unknown_fields=True, gc=False)


def is_plain(name: str) -> bool:
    """Return whether the name has no escapes in JSON; structs cannot have others."""
    return json.dumps(name, ensure_ascii=False) == f'"{name}"'


def _fast(hint: Any) -> Any:  # noqa: ANN401 -- types are values here
    """Return the msgspec type that reads the same as the type of a model's field; TypeError if there is none."""
    origin, arguments = get_origin(hint), get_args(hint)
    fast: Any
    if hint == EventTime:
        fast = str  # parsed by the column, see contracts.times
    elif hint == Number:
        fast = bool | float
    elif origin is Annotated:
        fast = Annotated[_fast(arguments[0]), _lengths(*arguments[1:])]
    elif origin in (Union, UnionType):
        fast = Union[tuple(map(_fast, arguments))]  # noqa: UP007 -- of as many as there are
    elif origin is dict:
        fast = dict[_fast(arguments[0]), _fast(arguments[1])]  # type: ignore[misc]
    elif origin is tuple and arguments[1:] == (...,):
        fast = list[_fast(arguments[0])]  # type: ignore[misc]
    elif origin is Literal or hint in (str, bool, NoneType):
        fast = hint
    else:
        raise TypeError(f"no struct field reads {hint} as its model does")
    return fast


def _lengths(*constraints: object) -> msgspec.Meta:
    match constraints:
        case (StringConstraints(min_length=least, max_length=most) as lengths,) if lengths == StringConstraints(
            min_length=least, max_length=most
        ):
            return msgspec.Meta(min_length=least, max_length=most)
    raise TypeError(f"no struct field checks {constraints} as its model does")
