"""Edits the YAML of a flag file, and keeps its comments."""

import io
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.error import YAMLError
from ruamel.yaml.tokens import CommentToken

from contracts.flag_files.exclusions import AttributeValue
from contracts.yaml.layout import keep_layout


class EditableYaml:
    """A valid flag file that goes back to its author, with all text that no edit has touched."""

    def __init__(self, text: str) -> None:
        self._newline = "\r\n" if "\r\n" in text else "\n"
        text = text.replace("\r\n", "\n")
        indentation = re.search(r"^( +)[^\s#]", text, re.MULTILINE)
        self._yaml = _writer(len(indentation[1]) if indentation else 2)
        if item := re.search(r"^( *)\w+:.*\n(?: *#.*\n)*( *)- ", text, re.MULTILINE):
            offset = max(len(item[2]) - len(item[1]), 0)
            self._yaml.indent(sequence=offset + 2, offset=offset)
        self._yaml.preserve_quotes = True
        self._original = text
        self._unedited = dump_yaml(self._yaml.load(text), self._yaml)
        self.content = self._yaml.load(text)

    def text(self) -> str:
        """Return the edited file. If the author's layout would change its meaning, it gets the writer's layout."""
        text = dump_yaml(self.content, self._yaml)
        with suppress(YAMLError):
            authored = keep_layout(self._original, self._unedited, text)
            if YAML(typ="safe").load(authored) == YAML(typ="safe").load(text):
                text = authored
        return text.replace("\n", self._newline)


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


def unfold(parent: CommentedMap, name: str) -> None:
    """Give each field of a one-line block its own line. Comment lines after the block stay after it."""
    block = parent[name]
    lines = {line for line, *_ in block.lc.data.values()}
    if not block.fa.flow_style() or len(lines) > 1 or block.anchor.value:  # the author's own layout stays
        return
    block.fa.set_block_style()

    _, _, comment, _ = parent.ca.items.pop(name, [None] * 4)
    block.ca.comment = None
    if comment:
        same_line, _, following = comment.value.partition("\n")
        if same_line:
            parent.yaml_add_eol_comment(same_line, name, column=0)
        if following:
            block.ca.items[[*block][-1]] = [None, None, CommentToken(f"\n{following}", comment.start_mark), None]


def remove_field(block: CommentedMap, name: str) -> None:
    """Remove a field, if the block has it. Comment lines after it stay, since they describe what follows."""
    if name not in block:
        return
    position = [*block].index(name)
    _, _, comment, _ = block.ca.items.pop(name, [None] * 4)
    del block[name]

    following = comment.value.partition("\n")[2] if comment else ""
    if following and position:
        comments = block.ca.items.setdefault([*block][position - 1], [None] * 4)
        comments[2] = comments[2] or CommentToken("\n", comment.start_mark)
        comments[2].value += following
    elif following:
        block.yaml_set_comment_before_after_key(next(iter(block)), re.sub("(?m)^ *# ?", "", following), block.lc.col)


def add_exclusions(content: Mapping[str, Any], segments: Sequence[AttributeValue]) -> None:
    """Add segments to `exclusions`, and their attributes to `attributes` if the file has that list."""
    if not segments:
        return
    flag = content["flag"]
    assignment = flag["assignment"] = flag.get("assignment") or CommentedMap()
    entries = [inline({segment.attribute: segment.value}) for segment in dict.fromkeys(segments)]
    listed = assignment.get("exclusions", ())
    if isinstance(listed, CommentedSeq) and not listed.anchor.value:  # it keeps its layout and its comments
        listed.extend(entries)
    else:
        assignment["exclusions"] = _inline_list([*listed, *entries])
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
