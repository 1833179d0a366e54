"""Edits the YAML of a flag file, and keeps its comments."""

import io
import re
from collections.abc import Mapping, Sequence
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.tokens import CommentToken

from contracts.exclusions import AttributeValue


class EditableYaml:
    """A valid flag file that goes back to its author, with its quotes, anchors, indentation and line endings."""

    def __init__(self, text: str) -> None:
        self._newline = "\r\n" if "\r\n" in text else "\n"
        text = text.replace("\r\n", "\n")
        indentation = re.search(r"^( +)[^\s#]", text, re.MULTILINE)
        self._yaml = _writer(len(indentation[1]) if indentation else 2)
        self._yaml.preserve_quotes = True
        self.content = self._yaml.load(text)

    def text(self) -> str:
        return dump_yaml(self.content, self._yaml).replace("\n", self._newline)


def dump_yaml(content: object, yaml: YAML | None = None) -> str:
    text = io.StringIO()
    (yaml or _writer(2)).dump(content, text)
    return text.getvalue()


def inline(fields: Mapping[str, object]) -> CommentedMap:
    """Return a block that is written on one line."""
    block = CommentedMap(fields)
    block.fa.set_flow_style()
    return block


def append_field(block: CommentedMap, name: str, value: object) -> None:
    """Add a last field. Comment lines after the block stay after it, since they describe what follows."""
    innermost = block
    while isinstance(inner := innermost[[*innermost][-1]], CommentedMap) and inner and not inner.fa.flow_style():
        innermost = inner
    _, _, comment, _ = innermost.ca.items.get([*innermost][-1], [None] * 4)
    block[name] = value
    if comment:
        same_line, _, following = comment.value.partition("\n")
        comment.value = f"{same_line}\n"
        if following:
            block.ca.items[name] = [None, None, CommentToken(f"\n{following}", comment.start_mark), None]


def add_exclusions(content: Mapping[str, Any], segments: Sequence[AttributeValue]) -> None:
    """Add segments to `exclusions`, and their attributes to `attributes` if the file has that list."""
    if not segments:
        return
    flag = content["flag"]
    assignment = flag["assignment"] = flag.get("assignment") or CommentedMap()
    entries = [inline({segment.attribute: segment.value}) for segment in dict.fromkeys(segments)]
    assignment["exclusions"] = _inline_list([*assignment.get("exclusions", ()), *entries])
    if (attributes := content["experiment"].get("attributes")) is not None:
        attributes.extend(sorted({segment.attribute for segment in segments}.difference(attributes)))


def add_retired(flag: CommentedMap, variation: str) -> None:
    if "retired" not in flag:
        append_field(flag, "retired", _inline_list([]))
    if variation not in flag["retired"]:
        flag["retired"].append(variation)


def _inline_list(entries: Sequence[object]) -> CommentedSeq:
    sequence = CommentedSeq(entries)
    sequence.fa.set_flow_style()
    return sequence


def _writer(indentation: int) -> YAML:
    yaml = YAML()
    yaml.width = 10_000
    yaml.indent(mapping=indentation, sequence=indentation + 2, offset=indentation)
    return yaml
