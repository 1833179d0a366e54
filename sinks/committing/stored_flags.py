"""Reads flag files that were validated when a lake stored them. It takes a twentieth of the time of `load_contract`.

A flag gets a version for each step of each release, and most commands read all versions. So libyaml parses the
structure here, without line numbers. It implements YAML 1.1, in which `on` is true, so `read_yaml` reads the values.
"""

import json
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import yaml

from contracts.errors import ContractError
from contracts.flag_files.fields import FlagFile
from contracts.flags import Contract, contract_of, load_contract
from contracts.yaml.lines import read_yaml

_LOADER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)  # PyYAML can be built without libyaml
_KEYWORDS: Final = frozenset({"true", "false", "null"})


def load_validated_contract(text: str, file: str) -> Contract:
    """Like `load_contract`, for a text that it has accepted before."""
    if "%YAML" not in text:  # that directive may change the meaning of values
        with suppress(yaml.YAMLError, ValueError, ContractError):  # syntax of YAML 1.2, or fields of a later version
            blocks = _read_node(yaml.compose(text, _LOADER))
            content = {name: block for name, block in blocks.items() if not name.startswith("x-")}
            return contract_of(FlagFile.model_validate_json(json.dumps(content)), text, file)
    return load_contract(text, file)


def _read_node(node: yaml.Node | None) -> Any:  # noqa: ANN401 - whatever YAML holds
    match node:
        case yaml.ScalarNode():
            return node.value if node.style else _read_unquoted(node.value)
        case yaml.SequenceNode():
            return [*map(_read_node, node.value)]
        case yaml.MappingNode():
            return _read_block(node)
        case _:
            raise ValueError("the file is empty")


def _read_block(node: yaml.Node) -> dict[str, Any]:
    """Return a block's own fields, followed by the fields that it merges with `<<`."""
    fields = {}
    merged = []
    for key, value in node.value:
        if key.value != "<<" or key.style:
            fields[key.value] = _read_node(value)
        elif isinstance(value, yaml.SequenceNode):
            merged += value.value
        else:
            merged.append(value)

    for source in merged:
        fields |= {name: value for name, value in _read_block(source).items() if name not in fields}
    return fields


@lru_cache(maxsize=4_096)
def _read_unquoted(text: str) -> object:
    """Return the number, boolean, null or text that a value without quotes stands for."""
    is_word = text[:1].isalpha() and text.lower() not in _KEYWORDS
    if is_word or ":" in text or "\n" in text:
        return text
    return read_yaml(f"value: {text}", "").content["value"]
