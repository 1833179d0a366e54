"""Reads YAML 1.2 with the line of every field, with ruamel.yaml.

Keys, dates and times are text. The fields that hold a time check its zone themselves.
Merge keys (`<<: *name`) are expanded. Top-level keys that begin with `x-` only hold anchors, as in Compose files.
Refused: duplicate keys, tags, more than one document, and aliases that expand a short file to gigabytes.
"""

from collections.abc import Sequence
from typing import Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer, ComposerError, MaxDepthExceededError
from ruamel.yaml.constructor import RoundTripConstructor
from ruamel.yaml.error import MarkedYAMLError
from ruamel.yaml.events import AliasEvent
from ruamel.yaml.nodes import MappingNode, ScalarNode, SequenceNode
from ruamel.yaml.reader import ReaderError

from contracts.errors import ContractError
from contracts.text.lookalikes import hidden_in_line
from contracts.wire.limits import MAX_FLAG_FILE_DEPTH, MAX_FLAG_FILE_VALUES

_TEXT: Final = "tag:yaml.org,2002:str"
_MERGE: Final = "tag:yaml.org,2002:merge"


class YamlFile:
    """The content of a YAML file, and the line of each part."""

    def __init__(self, file: str, content: Any) -> None:  # noqa: ANN401 - whatever YAML holds
        """Store the content as ruamel.yaml returns it, including its line numbers."""
        self.file = file
        self.content = content

    def line(self, path: Sequence[str | int]) -> int:
        """Return the 1-based line of the field at the path, or of the nearest block around it."""
        node = self.content
        line = 0
        for step in path:
            try:
                child = node[step]
                line = node.lc.data[step][0]
                node = child
            except AttributeError, LookupError, TypeError:
                break
        return int(line) + 1

    def has_anchor(self, name: str) -> bool:
        """Return whether the value of a top-level field has an anchor, as in `defaults: &defaults`."""
        anchor = getattr(self.content.get(name), "anchor", None)
        return anchor is not None and anchor.value is not None

    def error(self, path: Sequence[str | int], problem: str) -> ContractError:
        """Return the error to report for the field at the path."""
        name = ".".join(map(str, path)) or "file"
        return ContractError(self.file, self.line(path), name if name.isprintable() else ascii(name), problem)


def read_yaml(text: str, file: str) -> YamlFile:
    """Read one YAML document. For any other text, it raises ContractError and nothing else."""
    reader = YAML()
    reader.Composer = _Composer
    reader.Constructor = _Constructor
    reader.max_depth = MAX_FLAG_FILE_DEPTH
    try:
        content = reader.load(text)
    except MaxDepthExceededError as error:
        problem = f"is nested too deeply; use at most {MAX_FLAG_FILE_DEPTH} levels"
        raise ContractError(file, error.problem_mark.line + 1, "file", problem) from None
    except MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        lines = text.splitlines()
        for number in range(max(mark.line - 1, 0), min(mark.line + 1, len(lines))) if mark else ():
            if hidden := hidden_in_line(lines[number]):
                raise ContractError(file, number + 1, "file", hidden) from None
        problem = " ".join(str(error.problem or error.context).split())
        raise ContractError(file, mark.line + 1 if mark else 1, "file", f"is not valid YAML: {problem}") from None
    except ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ContractError(file, line, "file", f"is not valid YAML: {error.reason}") from None
    except (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        # ruamel.yaml raises these for some texts, such as the escape \U99999999.
        raise ContractError(file, 1, "file", f"is not valid YAML: {type(error).__name__}") from None
    if content is None:
        raise ContractError(file, 1, "file", "is empty; write a flag: block")
    if _has_too_many_values(content):
        raise ContractError(
            file, 1, "file", f"has more than {MAX_FLAG_FILE_VALUES:,} values with its aliases; use fewer aliases"
        )
    _remove_anchor_blocks(content)
    return YamlFile(file, content)


def _remove_anchor_blocks(content: object) -> None:
    if isinstance(content, dict):
        for key in [key for key in content if key.startswith("x-")]:
            del content[key]


def _has_too_many_values(content: Any) -> bool:  # noqa: ANN401 - whatever YAML holds
    """Return whether the content has too many values once its aliases are expanded, or contains itself."""
    count = 0
    pending = [content]
    while pending and count < MAX_FLAG_FILE_VALUES:
        value = pending.pop()
        count += 1
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list):
            pending += value
    return bool(pending)


class _Composer(Composer):
    """Refuses tags, expands merge keys, and reads every other key as text."""

    def compose_node(self, parent: Any, index: Any) -> Any:  # noqa: ANN401 - the parent's signature
        event = self.parser.peek_event()
        if not isinstance(event, AliasEvent) and event.ctag is not None:
            raise ComposerError(None, None, "!name is not supported; remove it", event.start_mark)
        node = super().compose_node(parent, index)
        if isinstance(parent, MappingNode) and index is None:
            if not isinstance(node, ScalarNode):
                raise ComposerError(None, None, "a key must be text", node.start_mark)
            if node.tag != _MERGE:
                node.tag = _TEXT
        if isinstance(node, MappingNode) and not isinstance(event, AliasEvent):
            _expand_merge_keys(node)
        return node


def _expand_merge_keys(block: MappingNode) -> None:
    """Replace `<<` with the fields that it names, which keep their lines. Own fields win, then the earlier source."""
    merged = [value for key, value in block.value if key.tag == _MERGE]
    block.value = [(key, value) for key, value in block.value if key.tag != _MERGE]
    names = {key.value for key, _ in block.value}
    for sources in merged:
        for source in sources.value if isinstance(sources, SequenceNode) else [sources]:
            if not isinstance(source, MappingNode):
                raise ComposerError(None, None, "<< needs a block of fields, as in <<: *defaults", block.start_mark)
            block.value += [(key, value) for key, value in source.value if key.value not in names]
            names.update(key.value for key, _ in source.value)


class _Constructor(RoundTripConstructor):
    """Reads times and the values << and = as text."""

    def construct_object(self, node: Any, deep: bool = False) -> Any:  # noqa: ANN401, FBT001, FBT002 - the parent's
        try:
            return super().construct_object(node, deep)
        except ValueError:
            raise ComposerError(None, None, "the number is malformed or too long", node.start_mark) from None


for _kind in ("timestamp", "merge", "value"):
    _Constructor.add_constructor(f"tag:yaml.org,2002:{_kind}", RoundTripConstructor.construct_scalar)
