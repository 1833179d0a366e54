"""The fields of a source file, which says what another system's records mean, and the reader of such files.

The descriptions also appear in the JSON Schema that editors read. `mapping` applies a source file to records.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import pairwise
from typing import Annotated, Any, Final, Literal
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, ConfigDict, Discriminator, Field, Tag, ValidationError

from contracts.errors import ContractError
from contracts.events import Name
from contracts.flag_files.fields import validate_scalar
from contracts.flag_files.reader import FieldProblem, field_problem
from contracts.metrics.conditions import WhereValue
from contracts.wire.columns import Kind
from contracts.wire.markers import CALLS_FIELD
from contracts.wire.spellings import EVENT_FIELDS
from contracts.yaml.lines import YamlFile, read_yaml
from operations.source_files.record_paths import lists_in

Format = Literal["json", "avro", "protobuf"]

Texts = Mapping[str, str | ContractError]
"""The text of each file by its name, or why it cannot be read."""

REQUIRED_FIELDS: Final[Mapping[Kind, tuple[str, ...]]] = {
    "exposure": ("event", "unitId", "variation", "assignmentUnit"),
    "outcome": ("event", "unitId"),
    "guardrail": ("event", "unitId", "guardrail", "value", "severity"),
}

ATTRIBUTE_PREFIX: Final = "attributes."

MAP_PREFIXES: Final[Mapping[Kind, tuple[str, ...]]] = {
    "exposure": (ATTRIBUTE_PREFIX, "settings."),
    "outcome": (ATTRIBUTE_PREFIX,),
    "guardrail": (ATTRIBUTE_PREFIX,),
}
"""The prefixes of field names that set one entry of a map, as in `attributes.plan`."""


def _validate_zone(name: str) -> str:
    try:
        ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise ValueError("is not a time zone; write UTC, or a name such as Europe/Berlin") from None
    return name


def _shape(value: object) -> str:
    return "[list]" if isinstance(value, list | tuple) else "[one]"


def _block_or_shape(value: object) -> str:
    return "[block]" if isinstance(value, dict | BaseModel) else _shape(value)


Constant = Annotated[
    Any, AfterValidator(validate_scalar), Field(json_schema_extra={"type": ["string", "number", "boolean"]})
]
RecordPath = Annotated[str, Field(min_length=1, max_length=1024)]
TopicName = Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,249}$")]

_OnePath = Annotated[RecordPath, Tag("[one]")]
_Paths = Annotated[tuple[RecordPath, ...], Field(min_length=1), Tag("[list]")]


class _Block(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, extra="forbid", allow_inf_nan=False)


class Conversion(_Block):
    """A value of the record, converted."""

    from_: Annotated[_OnePath | _Paths, Discriminator(_shape)] = Field(
        alias="from", description="A path, or a list of paths. The first path that has a value is used."
    )
    map: dict[str, Constant | None] | None = Field(
        None,
        description="A lookup table of replacement values. An unlisted value is replaced by `otherwise`, or else by "
        "the field's default in `set`. Without either, the field is left out of the event.",
    )
    otherwise: Constant | None = Field(None, description="Replaces the values that `map` lacks.")
    unless: RecordPath | None = Field(None, description="A path. If it has the same value, the field is left out.")
    minus: RecordPath | None = Field(None, description="The path of a number to subtract, such as a start time.")
    append: RecordPath | None = Field(None, description="For `eventId`: the path of the ID's second part.")
    times: float | None = Field(None, description="Multiplies a number, such as 0.01 for cents.")
    scale: int | None = Field(
        None, ge=0, le=100, description="Reads a decimal in Base64 with this number of decimal places."
    )
    zone: Annotated[str, AfterValidator(_validate_zone)] | None = Field(
        None, description="For `timestamp`: the time zone of times that have none, such as `UTC`."
    )


FieldOrigin = Annotated[_OnePath | _Paths | Annotated[Conversion, Tag("[block]")], Discriminator(_block_or_shape)]


def paths_of(origin: FieldOrigin) -> Sequence[str]:
    paths = origin.from_ if isinstance(origin, Conversion) else origin
    return [paths] if isinstance(paths, str) else paths


class Changes(_Block):
    """The records are changes of a table's rows. Only the last version of each `eventId` counts, if it matches."""

    of: dict[RecordPath, WhereValue] = Field(
        {}, description="Conditions that select one database table, if the topic has changes of several tables."
    )
    deleted_when: dict[RecordPath, WhereValue] = Field({}, alias="deletedWhen", description="Conditions of a deletion.")
    shared_ids: bool = Field(
        default=False, alias="sharedIds", description="Whether an ID means the same row in all topics and tables."
    )


class EventEntry(_Block):
    """Gives one event for each record that matches."""

    kind: Kind = Field(description="The kind of event.")
    where: dict[RecordPath, WhereValue] = Field(
        {}, description="A filter: the required value, or a list of values, for each path. `null` means no value."
    )
    set: dict[Name, Constant] = Field(
        {}, description="Constant fields of the event. For a field that `fields` names too, this is its default."
    )
    fields: dict[Name, FieldOrigin] = Field({}, description="The path in the record for each field of the event.")
    changes: Changes | None = Field(None, description="For change data capture: the last version of a row counts.")

    @property
    def paths(self) -> list[str]:
        paths = [*self.where]
        if self.changes:
            paths += [*self.changes.of, *self.changes.deleted_when]
        for origin in self.fields.values():
            paths += paths_of(origin)
            if isinstance(origin, Conversion):
                paths += filter(None, (origin.unless, origin.minus, origin.append))
        return paths

    @property
    def lists(self) -> list[str]:
        """The prefixes of the entry's paths that end with `*`, the shortest first."""
        return sorted({prefix for path in self.paths for prefix in lists_in(path)}, key=len)


class SourceFile(_Block):
    """How the records of one or more topics are mapped to events."""

    topic: Annotated[
        Annotated[TopicName, Tag("[one]")] | Annotated[tuple[TopicName, ...], Field(min_length=1), Tag("[list]")],
        Discriminator(_shape),
    ] = Field(description="The topic, or a list of topics.")
    format: Format = Field("json", description="The format of values. `avro` and `protobuf` need a schema registry.")
    events: tuple[EventEntry, ...] = Field(
        min_length=1, description="Each entry that matches a record gives one event. Other records are skipped."
    )

    @property
    def topics(self) -> tuple[str, ...]:
        return (self.topic,) if isinstance(self.topic, str) else self.topic


_BLOCKS: Final[Mapping[int, type[BaseModel]]] = {1: SourceFile, 3: EventEntry, 4: Changes}
"""The pydantic model that defines a field, by the field's nesting depth in the source file."""


def is_source_file(text: str) -> bool:
    """Return whether a YAML text is meant as a source file, valid or not."""
    keys = {line.partition(":")[0] for line in text.removeprefix("\ufeff").splitlines()}
    return "flag" not in keys and not keys.isdisjoint({"topic", "events"})


def read_source_file(text: str, file: str) -> tuple[SourceFile | None, list[ContractError]]:
    """Return a source file if it is valid, and otherwise all that is wrong with it. `file` is its name in messages."""
    try:
        yaml = read_yaml(text, file)
    except ContractError as error:
        problem = error.problem.replace("a flag: block", "topic: and events:")
        return None, [ContractError(file, error.line, error.field, problem)]

    try:
        source = SourceFile.model_validate_json(json.dumps(yaml.content))
    except ValidationError as invalid:
        return None, _errors(yaml, invalid)

    errors = [
        yaml.error(("events", index, *path), problem)
        for index, entry in enumerate(source.events)
        for path, problem in (
            *_check_field_names(entry),
            *_check_conversions(entry),
            *_check_required_fields(entry),
            *_check_lists_and_changes(entry),
        )
    ]
    return (None if errors else source), errors


def check_sources(texts: Texts, own_topics: Iterable[str]) -> tuple[dict[str, SourceFile], list[ContractError]]:
    """Return the valid source files by name, and the errors.

    Of two files with the same topic, neither is valid: the wrong one would skip the records of the other.
    """
    definitions: dict[str, SourceFile] = {}
    errors = []
    taken = dict.fromkeys(own_topics, "is a topic that the relay writes to; name the other system's topic")
    contested = set()
    for file, text in texts.items():
        if isinstance(text, ContractError):
            errors.append(text)
            continue
        definition, invalid = read_source_file(text, file)
        errors += invalid
        if definition is None:
            continue
        for topic in definition.topics:
            if topic in taken:
                errors.append(read_yaml(text, file).error(["topic"], f"{topic} {taken[topic]}"))
                contested.add(topic)
            taken.setdefault(topic, f"is in {file} too; put all its events into one file")
        definitions[file] = definition
    return {file: source for file, source in definitions.items() if contested.isdisjoint(source.topics)}, errors


def _errors(yaml: YamlFile, invalid: ValidationError) -> list[ContractError]:
    details = sorted(invalid.errors(include_input=False), key=lambda error: error["type"] != "extra_forbidden")
    errors = []
    for detail in details:
        block = _BLOCKS.get(len(detail["loc"]), Conversion)
        path, problem = field_problem(detail, [info.alias or name for name, info in block.model_fields.items()])
        if detail["type"] == "string_pattern_mismatch":
            problem = "is not a topic name; use letters, digits, dots, underscores and hyphens"
        if detail["type"] != "too_short" or len(details) == 1:  # pydantic also reports a list without valid entries
            errors.append(yaml.error(path, problem))
    return errors


def _check_field_names(entry: EventEntry) -> Iterator[FieldProblem]:
    known = EVENT_FIELDS[entry.kind]
    for block, names in (("set", entry.set), ("fields", entry.fields)):
        for name in names:
            if name in known or name.startswith(MAP_PREFIXES[entry.kind]) or entry.kind == "outcome":
                continue
            alike = get_close_matches(name, known, n=1)
            fix = f"did you mean {alike[0]}?" if alike else f"write {ATTRIBUTE_PREFIX}{name}, or move it to an outcome"
            yield (block, name), f"is not a field of {entry.kind}s; {fix}"

    for name in ("eventId", "timestamp", "attributes", *({"settings", CALLS_FIELD} & known)):
        if name in entry.set:
            yield ("set", name), "cannot be a constant; move it to fields, with a path"


def _check_conversions(entry: EventEntry) -> Iterator[FieldProblem]:
    for name, origin in entry.fields.items():
        if not isinstance(origin, Conversion):
            continue
        if origin.otherwise is not None and origin.map is None:
            yield ("fields", name, "otherwise"), "requires map; put a default for absent values under set"
        if origin.zone is not None and name != "timestamp":
            yield ("fields", name, "zone"), "is only for timestamp; remove it"
        if origin.append is not None and name != "eventId":
            yield ("fields", name, "append"), "is only for eventId; remove it"
        if origin.minus is not None and (origin.scale is not None or name == "timestamp"):
            yield ("fields", name, "minus"), "cannot be used with scale or timestamp; remove it"
        if origin.scale is not None and (origin.map is not None or name == "timestamp"):
            yield ("fields", name, "scale"), "cannot be used with map or timestamp; remove it"
        if origin.times is not None and (origin.map is not None or name == "timestamp"):
            yield ("fields", name, "times"), "cannot be used with map or timestamp; remove it"


def _check_required_fields(entry: EventEntry) -> Iterator[FieldProblem]:
    defined = entry.set.keys() | entry.fields.keys()
    names_flag = not defined.isdisjoint({"flagKey", "experimentKey"})
    required = {*REQUIRED_FIELDS[entry.kind]}
    if names_flag:
        required.add("variation")
    elif "variation" in defined | required:
        required.add("flagKey")
    for name in sorted(required - defined):
        yield (), f"has no {name}; add it to fields with its path, or to set as a constant"


def _check_lists_and_changes(entry: EventEntry) -> Iterator[FieldProblem]:
    for outer, inner in pairwise(entry.lists):
        if not inner.startswith(outer):
            yield (), f"reads two lists, {outer} and {inner}; write one entry for each"
    if entry.changes is None:
        return
    if entry.kind != "outcome" or "variation" in entry.set.keys() | entry.fields.keys():
        yield ("changes",), "is only for outcomes without a flag; remove it, or remove the flag and the variation"
    if "eventId" not in entry.fields:
        yield ("changes",), "needs eventId; add it to fields, with the path of the row's primary key"
    if "event" in entry.fields:
        yield ("fields", "event"), "must be the same for all versions of a row; move it to set"
