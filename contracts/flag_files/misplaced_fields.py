"""Says what to do about a field that its block of a flag file does not have: rename it, move it, or remove it."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from typing import Final, get_args, get_origin

from pydantic import BaseModel

from contracts.flag_files.fields import FlagFile

_BlockPath = tuple[str, ...]

_ANY_NAME: Final = "<name>"
_ANY_ITEM: Final = "<item>"
_NEARLY_EQUAL: Final = 0.85  # in difflib's measure; rollback_when and rollbackWhen have 0.88


def describe_unknown_field(name: str, names: Collection[str]) -> str:
    """Suggest the most similar of a block's field names, or else to remove the field."""
    alike = [] if name in names else get_close_matches(name, names, n=1)
    return f"is not a field; did you mean {alike[0]}?" if alike else "is not a field here; remove it"


def describe_misplaced_field(path: Sequence[str | int]) -> str:
    """Name the blocks that have the field at this path. A nearly equal name in its own block takes precedence."""
    name = str(path[-1])
    blocks = _blocks_by_field()
    own_names = [*_fields_of_block(path[:-1])]
    elsewhere = get_close_matches(name, blocks, n=1, cutoff=_NEARLY_EQUAL)
    if not elsewhere or get_close_matches(name, own_names, n=1, cutoff=_NEARLY_EQUAL):
        return describe_unknown_field(name, own_names)

    [field] = elsewhere
    places = sorted(f"under {'.'.join(block)}" if block else "to the top level" for block in blocks[field])
    renaming = "" if field == name else f", as {field}"
    return f"is not a field here; move it {' or '.join(places)}{renaming}"


def _fields_of_block(path: Sequence[str | int]) -> Iterator[str]:
    for field, blocks in _blocks_by_field().items():
        if any(_is_block(path, block) for block in blocks):
            yield field


def _is_block(path: Sequence[str | int], block: _BlockPath) -> bool:
    if len(path) != len(block):
        return False
    return all(wanted in {step, _ANY_NAME, _ANY_ITEM} for step, wanted in zip(path, block, strict=True))


@cache
def _blocks_by_field() -> Mapping[str, set[_BlockPath]]:
    blocks = defaultdict(set)
    for *block, field in _field_paths(FlagFile, ()):
        blocks[field].add(tuple(block))
    return blocks


def _field_paths(annotation: object, path: _BlockPath) -> Iterator[_BlockPath]:
    """Yield the path of each field within a type, such as `experiment.metrics.<name>.window`."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for field in annotation.model_fields.values():
            field_path = (*path, str(field.alias))
            yield field_path
            yield from _field_paths(field.annotation, field_path)
        return

    if get_origin(annotation) is dict:
        path = (*path, _ANY_NAME)
    elif get_origin(annotation) is tuple:
        path = (*path, _ANY_ITEM)
    for argument in get_args(annotation):
        yield from _field_paths(argument, path)
