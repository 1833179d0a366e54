"""Finds the changes between two states of the flag files, and their effect on the evidence.

- `breaking`: events that services publish are refused, or names that queries use are gone.
- `epoch`: a new epoch begins. Facts from before and after it answer different questions; do not pool them.
- `additive`: neither.

Versions of a contract share an epoch if all changes between them are additive. One that comes back gets its old epoch.

Comments, layout, the order of names, the name of the file and the short form of a route do not count as changes.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from pydantic import BaseModel

from contracts.flags import Contract, ContractBook
from contracts.yaml_lines import YamlFile, read_yaml

ChangeEffect = Literal["additive", "epoch", "breaking"]
EFFECTS: Final[tuple[ChangeEffect, ...]] = ("additive", "epoch", "breaking")  # the worst last

Path = tuple[str, ...]

_EFFECTS: Final[Mapping[Path, ChangeEffect]] = {
    ("flag", "type"): "breaking",
    ("flag", "variations"): "epoch",
    ("flag", "assignment"): "epoch",
    ("experiment", "key"): "breaking",
    ("experiment", "allocation"): "epoch",
}
"""By the first two steps of a field's path. A change of any other field is additive.

An epoch is about what ran, not about what is measured: metrics are computed from stored events, for all units so far.
"""

_ATTRIBUTES: Final = ("experiment", "attributes")
_SETS: Final = frozenset({("flag", "assignment", "exclusions"), _ATTRIBUTES, ("experiment", "guardrailMetrics")})
"""Lists whose order means nothing."""
_LIVE: Final = frozenset({"internal", "canary", "ab", "decision"})
_LONGEST_VALUE: Final = 60  # characters of a value in a message


@dataclass(frozen=True, slots=True)
class Change:
    """One change of one field. `file` and `line` (1-based) are the new file's, or the old one's for a removed field."""

    effect: ChangeEffect
    flag_key: str
    file: str
    line: int
    field: str  # dotted
    what: str


def changes(old: ContractBook, new: ContractBook, now_us: int) -> list[Change]:
    """Return what changed from the old contracts to the new ones, worst first, then by file and line.

    Changes of an experiment that is not live at `now_us`, by its old states, are additive: there is no evidence to
    protect yet, or any more. A flag without states counts as live.
    """
    # Workers keep using a flag whose file was deleted, so a removed flag breaks nothing.
    found = [_whole_flag(contract, "removed") for contract in old if contract.flag_key not in new.flags]
    found += [_whole_flag(contract, "added") for contract in new if contract.flag_key not in old.flags]
    for before in old:
        if (after := new.flags.get(before.flag_key)) is not None:
            is_live = not before.states or before.state_at(now_us) in _LIVE
            found += _changed(before, after, live=is_live)
    return sorted(found, key=lambda each: (-EFFECTS.index(each.effect), each.file, each.line, each.field))


def effect_of(path: Path) -> ChangeEffect:
    """Return what a change of the field does to the evidence of a live experiment."""
    if path[:2] == ("flag", "variations") and path[3:] == ("models",):  # describes the route, without changing it
        return "additive"
    return _EFFECTS.get(path[:2], "additive")


def is_shared_change(before: Contract, after: Contract, candidate: str) -> bool:
    """Return whether control and a candidate changed alike or not at all, so that the same difference is tested."""
    names = {after.control or candidate, candidate}
    if not names <= before.variations.keys() & after.variations.keys():
        return False
    first, *others = (before.variations[name].conflicts(after.variations[name]) for name in names)
    return others == [first]


def undecided(contracts: Iterable[Contract]) -> list[str]:
    """Return the versions of the flags that have several epochs: their numbers depend on which was used first."""
    return [
        each.version for keys in _by_flag(contracts).values() if len(keys) > 1 for key in keys for each in keys[key]
    ]


def epochs(contracts: Iterable[Contract], first_used: Mapping[str, int]) -> dict[str, int]:
    """Return the epoch of each version, from 1 on for each flag, in the order in which they were first used.

    `first_used` is when the first fact of a version begins (any unit of time); epochs without a fact come last.
    """
    numbers: dict[str, int] = {}
    for keys in _by_flag(contracts).values():
        began = {
            key: min(((0, first_used[each.version]) for each in group if each.version in first_used), default=(1, 0))
            for key, group in keys.items()
        }
        for number, key in enumerate(sorted(keys, key=lambda key: (began[key], key)), 1):
            numbers.update((each.version, number) for each in keys[key])
    return numbers


def epoch_key(contract: Contract) -> str:
    """Return a key that two contracts of a flag share if and only if their facts may be read together."""
    kept = [(path, value) for path, value in sorted(_fields(contract).items()) if effect_of(path) != "additive"]
    return hashlib.sha256(json.dumps(kept, default=str).encode()).hexdigest()


def _by_flag(contracts: Iterable[Contract]) -> dict[str, dict[str, list[Contract]]]:
    flags: dict[str, dict[str, list[Contract]]] = {}
    for contract in contracts:
        flags.setdefault(contract.flag_key, {}).setdefault(epoch_key(contract), []).append(contract)
    return flags


def _whole_flag(contract: Contract, what: str) -> Change:
    line = read_yaml(contract.text, contract.file).line(("flag", "key"))
    return Change("additive", contract.flag_key, contract.file, line, "flag.key", f"{what}: {contract.flag_key}")


def _changed(before: Contract, after: Contract, *, live: bool) -> Iterator[Change]:
    old, new = _fields(before), _fields(after)
    if old == new:
        return
    old_yaml, new_yaml = read_yaml(before.text, before.file), read_yaml(after.text, after.file)
    for path in sorted({*old, *new}):
        if (path in old) == (path in new) and old[path] == new[path]:
            continue
        if any((path[:end] in old) != (path[:end] in new) for end in range(3, len(path))):
            continue  # the named block around it was added or removed
        if path not in old:
            what = f"added: {_shown(new_yaml, path)}"
        elif path not in new:
            what = f"removed: {_shown(old_yaml, path)}"
        else:
            what = f"{_shown(old_yaml, path)} became {_shown(new_yaml, path)}"
        yaml = new_yaml if path in new else old_yaml
        effect = _effect(path, old, new) if live else "additive"
        yield Change(effect, after.flag_key, yaml.file, yaml.line(path), ".".join(path), what)


def _effect(path: Path, old: Mapping[Path, Any], new: Mapping[Path, Any]) -> ChangeEffect:
    if path == _ATTRIBUTES:  # without the list, facts keep all attributes
        fewer = path in new and (path not in old or not set(old[path]) <= set(new[path]))
        return "breaking" if fewer else "additive"
    effect = effect_of(path)
    if path not in old and effect == "breaking":
        return "epoch"
    if path not in new and path[:2] == ("flag", "variations") and len(path) == 3:  # noqa: PLR2004 - the block of one name
        return "breaking"
    return effect


def _shown(yaml: YamlFile, path: Path) -> str:
    value = yaml.content
    for step in path:
        if not isinstance(value, dict) or step not in value:
            break
        value = value[step]
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _LONGEST_VALUE else f"{text[: _LONGEST_VALUE - 1]}…"


def _fields(contract: Contract) -> dict[Path, Any]:
    """Return the fields of a contract by path: values in a normal form, and True for blocks that are in the file."""
    fields = dict(_walk(contract.flag, ("flag",)))
    if contract.experiment is not None:
        fields |= _walk(contract.experiment, ("experiment",))
    if contract.flag.type == "string":
        for name, route in contract.variations.items():
            fields["flag", "variations", name] = True
            fields["flag", "variations", name, "modelRoute"] = route.model_route
    if contract.unit is not None:
        fields["flag", "assignment", "unit"] = contract.unit
    return fields


def _walk(block: BaseModel, path: Path) -> Iterator[tuple[Path, Any]]:
    for name, info in type(block).model_fields.items():
        here, value = (*path, str(info.alias)), getattr(block, name)
        match value:
            case BaseModel():
                yield from _walk(value, here)
            case dict():
                for key, item in value.items():
                    if isinstance(item, BaseModel):
                        yield (*here, key), True
                        yield from _walk(item, (*here, key))
                    elif item or here != ("experiment", "allocation"):  # a share of 0 is no share
                        yield (*here, key), item
            case tuple() if value or info.default is None:
                plain = [each.model_dump() if isinstance(each, BaseModel) else each for each in value]
                yield here, sorted(plain) if here in _SETS else plain
            case tuple() | None:
                pass
            case _:
                yield here, value
