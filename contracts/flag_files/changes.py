"""Compares two versions of a set of flag files, and classifies each change by its effect on the evidence.

- `breaking`: events that services publish are refused, or names that queries use are gone.
- `epoch`: a new epoch begins. Facts from before and after it answer different questions; do not pool them.
- `additive`: neither.

A change may also *restart* a comparison: the readout then stops counting the units so far. A ramp or an exclusion
begins a new epoch, but restarts nothing.

Versions of a contract share an epoch if all changes between them are additive. A restored version gets its old epoch.

Comments, layout, the order of names, the name of the file and the short form of a route do not count as changes.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, Literal

from pydantic import BaseModel

from contracts.durations import Instant
from contracts.flags import Contract, ContractBook
from contracts.text.one_line import shorten
from contracts.yaml.lines import YamlFile, read_yaml

ChangeEffect = Literal["additive", "epoch", "breaking"]
EFFECTS: Final[tuple[ChangeEffect, ...]] = ("additive", "epoch", "breaking")  # the worst last

Path = tuple[str, ...]

_EFFECT_BY_FIELD: Final[Mapping[Path, ChangeEffect]] = {
    ("flag", "key"): "breaking",
    ("flag", "type"): "breaking",
    ("flag", "variations"): "epoch",
    ("flag", "assignment"): "epoch",
    ("experiment", "key"): "breaking",
    ("experiment", "allocation"): "epoch",
}
"""The effect of changing a field, keyed by the first two parts of its path. Other fields' changes are additive.

An epoch depends on what ran, not on what is measured. A changed metric needs no new epoch, because metrics are
recomputed from stored events for all units.
"""

_ATTRIBUTES: Final = ("experiment", "attributes")
_STATES: Final = ("experiment", "states")
_EXCLUSIONS: Final = ("flag", "assignment", "exclusions")
_UNORDERED_LISTS: Final = frozenset({_ATTRIBUTES, ("experiment", "guardrailMetrics")})
_LIVE_STATES: Final = frozenset({"internal", "canary", "ab", "decision"})
_MAX_VALUE_LENGTH: Final = 60  # characters of a value in a message


@dataclass(frozen=True, slots=True)
class ContractChange:
    """One change of one field.

    `file` and `line` (1-based) refer to the new file, or to the old file if the field was removed.
    """

    effect: ChangeEffect
    flag_key: str
    file: str
    line: int
    field: str  # a dotted path, such as flag.assignment.unit
    what: str
    restarts: bool = False  # whether the readout stops counting a candidate's units so far


def changes(
    old: ContractBook, new: ContractBook, now_us: Instant, have_ended: Mapping[str, bool] = MappingProxyType({})
) -> list[ContractChange]:
    """Return what changed from the old contracts to the new ones, worst first, then by file and line.

    If the old file's states say that the experiment is not live at `now_us`, no evidence is being collected. Its
    changes are then additive, unless they break events or queries. A flag without states counts as live.

    The step from one release to the next begins a new epoch, but loses nothing. `have_ended` says by flag whether the
    old file's release plan has ended. Where that is unknown, the new file shows it by retiring the loser.
    """
    running = [contract for contract in old if _is_live(contract, now_us) and not have_ended.get(contract.flag_key)]
    all_changes = [*_changes_of_flag_keys(old, new, running)]
    for before in old:
        if (after := new.flags.get(before.flag_key)) is not None:
            differences = [*_compare_fields(before, after, now_us)]
            retires_loser = _retires_loser(before, after)
            has_ended = have_ended.get(before.flag_key, retires_loser)
            if not before.plan:
                has_ended = retires_loser or not _is_live(before, now_us)
            is_next_release = has_ended and before.experiment_key != after.experiment_key
            all_changes += map(_after_release, differences) if is_next_release else differences
    return sorted(
        all_changes, key=lambda change: (-EFFECTS.index(change.effect), change.file, change.line, change.field)
    )


def effect_of(path: Path) -> ChangeEffect:
    """Return what a change of the field does to the evidence of a live experiment."""
    if path[:2] == ("flag", "variations") and path[3:] == ("models",):  # describes the route, without changing it
        return "additive"
    return _EFFECT_BY_FIELD.get(path[:2], "additive")


def is_shared_change(before: Contract, after: Contract, candidate: str) -> bool:
    """Return whether the routes of control and a candidate changed in the same way, or not at all.

    If so, the experiment still tests the same difference between the two variations.
    """
    names = {after.control or candidate, candidate}
    if not names <= before.variations.keys() & after.variations.keys():
        return False
    first, *others = (before.variations[name].conflicts(after.variations[name]) for name in names)
    return others == [first]


def has_several_epochs(contracts: Iterable[Contract]) -> bool:
    """Return whether any flag has several epochs. Only then do the numbers depend on the order of use."""
    return any(len(by_epoch) > 1 for by_epoch in _group_by_flag_and_epoch(contracts).values())


def epochs(contracts: Iterable[Contract], first_used: Mapping[str, int]) -> dict[str, int]:
    """Return the epoch number of each version. A flag's epochs are numbered from 1, in order of first use.

    `first_used` is when the first fact of a version begins (any unit of time); epochs without a fact come last.
    """
    numbers: dict[str, int] = {}
    for by_epoch in _group_by_flag_and_epoch(contracts).values():
        began = {
            key: min(
                ((0, first_used[contract.version]) for contract in group if contract.version in first_used),
                default=(1, 0),
            )
            for key, group in by_epoch.items()
        }
        for number, key in enumerate(sorted(by_epoch, key=lambda key: (began[key], key)), 1):
            numbers.update((contract.version, number) for contract in by_epoch[key])
    return numbers


@lru_cache(maxsize=4_096)
def epoch_key(contract: Contract) -> str:
    """Return a key that two contracts of a flag share if and only if their facts may be read together.

    It also orders epochs that began together or have no fact yet, so a new formula would renumber them.
    """
    fields = _fields(contract)
    del fields["flag", "key"]
    defining_fields = [(path, value) for path, value in sorted(fields.items()) if effect_of(path) != "additive"]
    return hashlib.sha256(json.dumps(defining_fields, default=str).encode()).hexdigest()


def _group_by_flag_and_epoch(contracts: Iterable[Contract]) -> dict[str, dict[str, list[Contract]]]:
    flags: dict[str, dict[str, list[Contract]]] = {}
    for contract in contracts:
        flags.setdefault(contract.flag_key, {}).setdefault(epoch_key(contract), []).append(contract)
    return flags


def _retires_loser(before: Contract, after: Contract) -> bool:
    """Return whether an edit retires a variation, and so leaves no two of the old test to compare."""
    compared = {*filter(None, before.allocation or [before.control, *before.candidates])}
    retired = {*after.flag.retired}
    return bool(retired - {*before.flag.retired}) and len(compared - retired) <= 1


def _after_release(change: ContractChange) -> ContractChange:
    """Return a change with the effect that it has when no comparison is running."""
    return replace(change, restarts=False, effect="epoch" if change.field == "experiment.key" else change.effect)


def _changes_of_flag_keys(old: ContractBook, new: ContractBook, running: list[Contract]) -> Iterator[ContractChange]:
    """Yield the flags that were removed, renamed or added.

    A renamed flag keeps its experiment key or its file. A running flag may also be renamed by search and replace.
    """
    added = {_file_name(contract): contract for contract in new if contract.flag_key not in old.flags}
    renamed = set()
    for before in old:
        if before.flag_key in new.flags:
            continue
        after = new.experiments.get(before.experiment_key or "") or added.get(_file_name(before))
        if after is None and before in running:
            after = next((contract for contract in added.values() if _differ_only_in_key(before, contract)), None)

        if after:
            renamed.add(after)
            yield _change_of_key(after, "breaking", f"{before.flag_key} became {after.flag_key}")
        else:  # workers keep using a flag whose file was deleted
            yield _change_of_key(before, "additive", f"removed: {before.flag_key}")

    for contract in new:
        if contract.flag_key not in old.flags and contract not in renamed:
            yield _change_of_key(contract, "additive", f"added: {contract.flag_key}")


def _differ_only_in_key(before: Contract, after: Contract) -> bool:
    shorter, longer = sorted([before.flag_key, after.flag_key], key=len)
    return before.text.replace(longer, shorter) == after.text.replace(longer, shorter)


def _file_name(contract: Contract) -> str:
    return contract.file.rpartition("/")[2]


def _change_of_key(contract: Contract, effect: ChangeEffect, what: str) -> ContractChange:
    line = read_yaml(contract.text, contract.file).line(("flag", "key"))
    return ContractChange(effect, contract.flag_key, contract.file, line, "flag.key", what)


def _is_live(contract: Contract, now_us: Instant) -> bool:
    return not contract.states or contract.state_at(now_us) in _LIVE_STATES


def _compare_fields(before: Contract, after: Contract, now_us: Instant) -> Iterator[ContractChange]:
    is_live = _is_live(before, now_us)
    old = _fields(before)
    new = _fields(after)
    if old == new:
        return
    old_yaml = read_yaml(before.text, before.file)
    new_yaml = read_yaml(after.text, after.file)
    for path in sorted({*old, *new}):
        if (path in old) == (path in new) and old[path] == new[path]:
            continue
        if any((path[:end] in old) != (path[:end] in new) for end in range(3, len(path))):
            continue  # the enclosing block, such as a metric, is reported as added or removed
        if path not in old:
            description = f"added: {_format_value(new_yaml, path)}"
        elif path not in new:
            description = f"removed: {_format_value(old_yaml, path)}"
        else:
            description = f"{_format_value(old_yaml, path)} became {_format_value(new_yaml, path)}"
        yaml = new_yaml if path in new else old_yaml
        effect = _effect(path, old, new)
        if not is_live and effect == "epoch":
            effect = "additive"
        is_replaced = path in new or (path == _STATES and after.plan is not None)  # a plan begins with nobody
        restarts = is_live and path in old and is_replaced and _restarts(path, before, after, now_us)
        yield ContractChange(effect, after.flag_key, yaml.file, yaml.line(path), ".".join(path), description, restarts)


def _restarts(path: Path, before: Contract, after: Contract, now_us: Instant) -> bool:
    """Return whether a new value of a field restarts a comparison of a live experiment."""
    match path:
        case ("experiment", "key") | ("flag", "assignment", "unit"):
            return True
        case ("experiment", "states"):
            state = before.state_at(now_us)
            compared = "ab" if state == "decision" else state
            old_start, new_start = (
                dict(reversed(contract.states)).get(compared or "ab") for contract in (before, after)
            )
            return old_start is not None and (new_start is None or new_start > old_start)
        case ("flag", "variations", name, *_) if effect_of(path) == "epoch":
            compared_with = [candidate for candidate in before.candidates if name in {candidate, before.control}]
            has_route = bool(before.variations[name].parts)  # a number or boolean does not say what ran
            return any(not (has_route and is_shared_change(before, after, candidate)) for candidate in compared_with)
        case _:
            return False


def _effect(path: Path, old: Mapping[Path, Any], new: Mapping[Path, Any]) -> ChangeEffect:
    if path == _ATTRIBUTES:  # without the list, facts keep all attributes
        drops_attributes = path in new and (path not in old or not set(old[path]) <= set(new[path]))
        return "breaking" if drops_attributes else "additive"
    effect = effect_of(path)
    if path not in old and effect == "breaking":
        return "epoch"
    if path not in new and path[:2] == ("flag", "variations") and len(path) == 3:  # noqa: PLR2004 - the block of one name
        return "epoch" if path[2] in old.get(("flag", "retired"), ()) else "breaking"
    return effect


def _format_value(yaml: YamlFile, path: Path) -> str:
    value = yaml.content
    for step in path:
        if not isinstance(value, dict) or step not in value:
            break
        value = value[step]
    return shorten(json.dumps(value, ensure_ascii=False), _MAX_VALUE_LENGTH)


def _fields(contract: Contract) -> dict[Path, Any]:
    """Flatten a contract into a map from field path to normalised value.

    The path of a named block, such as a metric or a variation, maps to True.
    """
    fields = dict(_walk(contract.flag, ("flag",)))
    if contract.experiment is not None:
        fields |= _walk(contract.experiment, ("experiment",))
    if contract.flag.type == "string":
        for name, route in contract.variations.items():
            fields["flag", "variations", name] = True
            fields["flag", "variations", name, "modelRoute"] = route.model_route
    if contract.unit is not None:
        fields["flag", "assignment", "unit"] = contract.unit
    if contract.exclusions:
        fields[_EXCLUSIONS] = [*sorted(contract.excluded_segments), *sorted(map(repr, contract.excluded_values))]
    if contract.excluded_units:
        fields["flag", "assignment", "excludedUnits"] = sorted(contract.excluded_units)
    return fields


def _walk(block: BaseModel, path: Path) -> Iterator[tuple[Path, Any]]:
    for name, info in type(block).model_fields.items():
        field_path = (*path, str(info.alias))
        value = getattr(block, name)
        match value:
            case BaseModel():
                yield from _walk(value, field_path)
            case dict():
                for key, entry in value.items():
                    if isinstance(entry, BaseModel):
                        yield (*field_path, key), True
                        yield from _walk(entry, (*field_path, key))
                    elif entry or field_path != ("experiment", "allocation"):  # a share of 0 is the same as no entry
                        yield (*field_path, key), entry
            case tuple() if value or info.default is None:
                plain = [element.model_dump() if isinstance(element, BaseModel) else element for element in value]
                yield field_path, sorted(plain) if field_path in _UNORDERED_LISTS else plain
            case tuple() | None:
                pass
            case _:
                yield field_path, value
