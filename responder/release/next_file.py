"""Rewrites a flag file for the next release. Pure.

A variation's name keeps its route, and the roles move: if `v2` has won, it is the next control, and `v3` is new. The
flag already serves `v2` to everyone, so the file, the flag service and the code can be changed in any order.
"""

import re
from collections.abc import Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from ruamel.yaml.comments import CommentedMap

from contracts.durations import format_duration
from contracts.errors import SettingsError
from contracts.flags import Contract, load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.yaml.edits import EditableYaml, add_exclusions, add_retired, append_field, inline, remove_field, unfold
from operations.new_flag_file import AS_GOOD_MARGIN
from responder.release.approvals import StepNotPossible

_MAX_INLINE_VARIATIONS: Final = 5
"""With more variations, each gets a line of its own."""


@dataclass(frozen=True, slots=True)
class NextRelease:
    """What a person says about the next release."""

    route: Mapping[str, str]
    """The fields in which the candidate differs from the winner, such as `modelRoute`."""
    name: str | None = None
    experiment_key: str | None = None
    plan: Mapping[str, str] | None = None
    """Fields of `release` to change. The value `none` removes a field."""


def next_flag_file(flag: PlannedFlag, request: NextRelease) -> Contract:
    """Return the flag file of the next release, with its comments. Raises StepNotPossible or SettingsError."""
    winner = flag.winner
    if winner is None:
        fix = "wait until all users have the candidate, or run evidence release stop"
        if not flag.history.steps:
            fix = "edit its candidate in the flag file instead"
        raise StepNotPossible(f"the release {flag.file.experiment_key} has not ended; {fix}")

    file = flag.file
    loser = flag.control if winner == flag.candidate else flag.candidate
    name = _new_name(request.name, flag)
    yaml = EditableYaml(file.text)
    flag_block = yaml.content["flag"]
    experiment = yaml.content["experiment"]

    for block in (flag_block["variations"], experiment["allocation"]):
        for key in [key for key in block if isinstance(key, int)]:
            _rename(block, key, str(key).lower())  # a name such as 2 or true
    _add_variation(flag_block, name, winner, request.route)
    add_retired(flag_block, loser)
    if file.flag.rollback and file.flag.rollback.default_variation == loser:
        flag_block["rollback"]["defaultVariation"] = winner
    # The flag keeps its rules for excluded segments, so the next analysis must leave them out too.
    add_exclusions(yaml.content, [segment for segment in flag.history.split.excluded if segment not in file.exclusions])

    experiment["key"] = _new_key(request.experiment_key, flag)
    if "control" in experiment:
        experiment["control"] = winner
    elif winner != "control":
        experiment.insert(0, "control", winner)
    _rename(experiment["allocation"], flag.candidate, name)
    _rename(experiment["allocation"], flag.control, winner)
    _change_plan(experiment, _plan_changes(flag, request.plan or {}), file)
    rewritten = load_contract(yaml.text(), file.file, is_new=True)
    for before, after in zip(file.all_metrics, rewritten.all_metrics, strict=True):
        if before != after and before.role != "primary":  # by a YAML anchor
            raise SettingsError(f"{before.name} would inherit the primary metric's new margin; write the margins first")
    return rewritten


def _plan_changes(flag: PlannedFlag, wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the wanted changes, and those without which the plan would promise what it does not measure.

    A test is skipped for one release only: the next release gets the flag's last test back. Raises SettingsError.
    """
    changes = dict(wanted)
    earlier_tests = [step.terms.test_us for step in flag.records if step.terms and step.terms.test_us]
    if flag.plan.test is None and earlier_tests:
        changes.setdefault("test", format_duration(earlier_tests[-1]))
    if "goal" in wanted and flag.plan.at_deadline == "expand":  # it would pass a candidate that misses the goal
        changes.setdefault("atDeadline", "none")

    has_test = changes["test"] != "none" if "test" in changes else flag.plan.test is not None
    if has_test:
        return changes

    needs_test = "goal" in wanted or wanted.get("atDeadline") == "expand"
    if wanted.get("goal") == "better" or (needs_test and "test" not in wanted):
        raise SettingsError("only an A/B test measures a goal, and this plan would have none; add --test DURATION")
    if flag.plan.goal == "better":
        changes.setdefault("goal", "none")
    return changes


def _change_plan(experiment: CommentedMap, changes: Mapping[str, str], file: Contract) -> None:
    """Change fields of the plan. If it then passes a candidate without a gain, a share of successes gets a margin."""
    plan = experiment["release"]
    for field, value in changes.items():
        if value == "none":
            remove_field(plan, field)
        elif field in plan:
            plan[field] = value
        else:
            append_field(plan, field, value)

    needs_margin = changes.get("goal") == "as_good" or changes.get("atDeadline") == "expand"
    for metric in file.all_metrics if needs_margin else ():
        is_score = metric.goal == "increase" and metric.kind in {"mean", "proportion"} and not metric.measured_in
        if metric.role == "primary" and metric.margin is None and is_score:
            append_field(experiment["metrics"][metric.name], "margin", AS_GOOD_MARGIN)


def _add_variation(flag_block: CommentedMap, name: str, winner: str, changes: Mapping[str, str]) -> None:
    """Add a variation with the winner's route and these changes."""
    variations = flag_block["variations"]
    if flag_block["type"] == "boolean":
        raise SettingsError("a boolean flag has no third variation; for the next release, use a string flag")
    if not isinstance(variations[winner], dict) and changes.keys() != {"modelRoute"}:
        if flag_block["type"] != "string":
            raise SettingsError("this flag's variations are numbers; give the new number with --candidate alone")
        for other, model in variations.items():  # a string names only the model
            variations[other] = model if isinstance(model, dict) else inline({"modelRoute": model})

    base = variations[winner]
    route: Any
    if isinstance(base, dict):
        if "modelRoute" in changes and base.keys().isdisjoint({"modelRoute", "models"}):
            raise SettingsError("this flag decides no model; use --prompt, or first add modelRoute to its variations")
        route = inline(deepcopy(dict(base)) | dict(changes))
        if route.get("modelRoute") != base.get("modelRoute"):
            route.pop("models", None)  # they describe the winner's model route
    else:
        route = changes["modelRoute"] if isinstance(base, str) else _read_number(changes["modelRoute"])
    if route == base:
        raise SettingsError(f"{winner} already runs that route; name another model, or a new version with --prompt")
    append_field(variations, name, route)
    if len(variations) > _MAX_INLINE_VARIATIONS:
        unfold(flag_block, "variations")


def _read_number(text: str) -> float:
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        raise SettingsError("this flag's variations are numbers; give --candidate a number") from None


def _new_name(wanted: str | None, flag: PlannedFlag) -> str:
    """Return the wanted name, or count on from the last candidate: `v3` follows both `v2` and `candidate`."""
    used = {*flag.file.variations, *(step.terms.candidate for step in flag.records if step.terms)}
    if wanted in used:
        raise SettingsError(f"the name {wanted} was used before, and a name keeps its route; choose another --name")
    return wanted or _count_on(flag.candidate if flag.candidate[-1].isdecimal() else "v2", used)


def _new_key(wanted: str | None, flag: PlannedFlag) -> str:
    used = {step.experiment_key for step in flag.records}
    if wanted and wanted in used:
        raise SettingsError(f"an earlier release had the key {wanted}; choose another --key")
    return wanted or _count_on(str(flag.file.experiment_key), used)


def _count_on(name: str, used: Collection[str | None]) -> str:
    """Return the next unused name with a higher number: `test_2` follows `test`, and `test_3` follows `test_2`."""
    numbered = re.fullmatch(r"(.*?)([0-9]+)", name)
    stem, number = (numbered[1], int(numbered[2])) if numbered else (f"{name}_", 1)
    return next(f"{stem}{higher}" for higher in count(number + 1) if f"{stem}{higher}" not in used)


def _rename(block: CommentedMap, old: object, new: str) -> None:
    """Rename a field, which keeps its place and its comments."""
    position = [*block].index(old)
    comments = block.ca.items.pop(old, None)
    block.insert(position, new, block.pop(old))
    if comments:
        block.ca.items[new] = comments
