"""Rewrites a flag file for the next release. Pure.

A variation's name keeps its route, and the roles move: if `v2` has won, it is the next control, and `v3` is new. The
flag already serves `v2` to everyone, so the file, the flag service and the code can be changed in any order.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count
from typing import Any, Final

from ruamel.yaml.comments import CommentedMap

from contracts.durations import DAY, format_duration, parse_duration
from contracts.errors import SettingsError
from contracts.flags import Contract, load_contract
from contracts.releases.commands import command
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.times import to_datetime
from contracts.yaml.edits import EditableYaml, add_exclusions, add_retired, append_field, inline, remove_field, unfold
from operations.new_flag_file import AS_GOOD_MARGIN, TEST_LENGTH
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
        fix = f"wait until all users have the candidate, or run {command('stop', flag.file.flag_key)}"
        if not flag.step_log.steps:
            fix = "edit its candidate in the flag file instead"
        raise StepNotPossible(f"the release {flag.file.experiment_key} has not ended; {fix}")

    yaml = _with_next_roles(flag.file, winner, request, flag.records)
    # The flag keeps its rules for excluded segments, so the next analysis must leave them out too.
    excluded = [segment for segment in flag.step_log.split.excluded if segment not in flag.file.exclusions]
    add_exclusions(yaml.content, excluded)

    changes = _plan_changes(flag, request.plan or {})
    experiment = yaml.content["experiment"]
    _change_fields(experiment["release"], changes)
    _add_margin(experiment, changes, flag.file)
    return _load(yaml, flag.file)


def next_test_file(
    file: Contract, winner: str, request: NextRelease, now: datetime, earlier: Sequence[Step]
) -> Contract:
    """Like `next_flag_file`, for a file with states. Its next A/B test begins now, and is as long as the last.

    `earlier` are the steps of plans that the flag has had. Raises SettingsError.
    """
    changes = dict(request.plan or {})
    length = changes.pop("test", None)
    if length == "none" or "atDeadline" in changes:
        fix = "leave them out, or replace states by a line such as release: {canary: 5%, test: 14d}"
        raise SettingsError(f"--test none and --at-deadline need a release plan; {fix}")

    yaml = _with_next_roles(file, winner, request, earlier)
    experiment = yaml.content["experiment"]
    _replace_states(experiment, now)
    remove_field(experiment, "decisionTime")
    days = _days_of(length) if length else _last_length(file)
    if days:
        _change_fields(experiment, {"decisionDate": now.date() + days})
    _change_fields(experiment, changes)
    _add_margin(experiment, changes, file)
    return _load(yaml, file)


def _with_next_roles(file: Contract, winner: str, request: NextRelease, steps: Sequence[Step]) -> EditableYaml:
    """Return the file with a new key and a new candidate, the winner as control, and the loser retired."""
    control = file.control
    candidates = [name for name in file.allocation if name != control] or file.candidates
    if control is None or len(candidates) != 1:
        raise SettingsError(f"{file.file} must compare one candidate with control; edit it by hand")
    [candidate] = candidates
    if winner not in {control, candidate}:
        raise SettingsError(f"{winner} is not in the test; give --winner {control} or {candidate}")

    loser = control if winner == candidate else candidate
    name = _new_name(request.name, candidate, file, steps)
    yaml = EditableYaml(file.text)
    flag_block = yaml.content["flag"]
    experiment = yaml.content["experiment"]
    allocation = experiment.get("allocation") or CommentedMap()

    for block in (flag_block["variations"], allocation):
        for key in [key for key in block if isinstance(key, int)]:
            _rename(block, key, str(key).lower())  # a name such as 2 or true
    _add_variation(flag_block, name, winner, request.route)
    add_retired(flag_block, loser)
    if file.flag.rollback and file.flag.rollback.default_variation == loser:
        flag_block["rollback"]["defaultVariation"] = winner

    experiment["key"] = _new_key(request.experiment_key, file, steps)
    if "control" in experiment:
        experiment["control"] = winner
    elif winner != "control":
        experiment.insert(0, "control", winner)
    if allocation:
        # A file with states has the split of its last state, in which the winner may have had all users.
        is_split_of_test = file.plan or 0 < allocation.get(candidate, 0) <= allocation.get(control, 0)
        if not is_split_of_test:
            _change_fields(allocation, {control: 0.5, candidate: 0.5})
        _rename(allocation, candidate, name)
        _rename(allocation, control, winner)
    return yaml


def _load(yaml: EditableYaml, file: Contract) -> Contract:
    rewritten = load_contract(yaml.text(), file.file, is_new=True)
    for before, after in zip(file.all_metrics, rewritten.all_metrics, strict=True):
        if before != after and before.role != "primary":  # by a YAML anchor
            raise SettingsError(f"{before.name} would inherit the primary metric's new margin; write the margins first")
    return rewritten


def _replace_states(experiment: CommentedMap, now: datetime) -> None:
    """Leave only the state `ab`, from now on. The last entry is reused, because it holds the comments that follow."""
    start = f"{now:%Y-%m-%dT%H:%M}:00Z"
    if states := experiment.get("states"):
        del states[:-1]
        states[0].update({"state": "ab", "from": start})
    else:
        append_field(experiment, "states", [inline({"state": "ab", "from": start})])


def _last_length(file: Contract) -> timedelta | None:
    """Return the planned length of a file's A/B test; None if it has no decision date."""
    end = file.experiment.decision_date if file.experiment else None
    start = next((since for state, since in file.states if state == "ab"), None)
    if end is None:
        return None
    if start is None or to_datetime(start).date() >= end:
        return TEST_LENGTH
    return end - to_datetime(start).date()


def _days_of(length: str) -> timedelta:
    with suppress(ValueError):
        if days := math.ceil(parse_duration(length) / DAY):
            return timedelta(days=days)
    raise SettingsError(f"--test {length} is no duration of a test; write one such as 14d")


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


def _change_fields(block: CommentedMap, changes: Mapping[str, object]) -> None:
    for field, value in changes.items():
        if value == "none":
            remove_field(block, field)
        elif field in block:
            block[field] = value
        else:
            append_field(block, field, value)


def _add_margin(experiment: CommentedMap, changes: Mapping[str, str], file: Contract) -> None:
    """Give a share of successes a margin, if the changes let a candidate pass without a gain."""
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


def _new_name(wanted: str | None, candidate: str, file: Contract, steps: Sequence[Step]) -> str:
    """Return the wanted name, or count on from the last candidate: `v3` follows both `v2` and `candidate`."""
    used = {*file.variations, *(step.terms.candidate for step in steps if step.terms)}
    if wanted in used:
        raise SettingsError(f"the name {wanted} was used before, and a name keeps its route; choose another --name")
    return wanted or _count_on(candidate if candidate[-1].isdecimal() else "v2", used)


def _new_key(wanted: str | None, file: Contract, steps: Sequence[Step]) -> str:
    used = {file.experiment_key, *(step.experiment_key for step in steps)}
    if wanted and wanted in used:
        raise SettingsError(f"an earlier release had the key {wanted}; choose another --key")
    return wanted or _count_on(str(file.experiment_key), used)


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
