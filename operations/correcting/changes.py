"""Parses the options that change numbers, such as `--scale`, and applies them to the numbers of an outcome. Pure."""

import math
from collections.abc import Iterable
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from contracts.errors import SettingsError
from contracts.events import ListedCall
from contracts.metrics.request_fields import COST_FIELD, is_usage
from contracts.wire.limits import MAX_NAME_LENGTH
from contracts.wire.markers import CALLS_FIELD, MARKER_PREFIX, UNREADABLE_PREFIX
from contracts.wire.spellings import call_field, canonical_field
from operations.correcting.calls import CallContext
from operations.correcting.model_changes import Report, is_whole, reprice, scale_part
from operations.correcting.prices import parse_rates
from sinks.correction_ledger import NumberChange

OutcomeFields = dict[str, Any]
"""An outcome as it is published."""

_BOOLEANS: Final = {"true": 1.0, "false": 0.0}
_LISTED_FIELDS: Final = frozenset(filter(None, (call_field(info.alias) for info in ListedCall.model_fields.values())))
"""The totals of a call outcome that its listed calls have too."""


def parse_changes(
    scales: Iterable[str], assignments: Iterable[str], renames: Iterable[str] = ()
) -> tuple[NumberChange, ...]:
    """Parse the options. Raises SettingsError for invalid syntax, or for a field that holds no number.

    Renames come last. So `--scale cents=0.01 --rename cents=amount` spares the outcomes that always had `amount`.
    """
    changes = [*map(_parse_scale, scales), *map(_parse_assignment, assignments)]
    name_changes = sorted(map(_parse_rename, renames), key=attrgetter("field"))
    if not changes and not name_changes:
        raise SettingsError("nothing to correct; add a change, such as --scale estimatedCost=0.01 or --set solved=true")

    fields = [change.field for change in changes]
    if repeated := next((field for field in fields if fields.count(field) > 1), None):
        raise SettingsError(f"{repeated} is changed twice; give each field one --scale or --set")
    old_names = [change.field for change in name_changes]
    if repeated := next((field for field in old_names if old_names.count(field) > 1), None):
        raise SettingsError(f"{repeated} is renamed twice; give each field one --rename")
    for change in name_changes:
        if change.new_name in {*fields, *old_names}:
            raise SettingsError(f"{change.new_name} is a new name, and is changed too; change {change.field} instead")
    return (*sorted(changes, key=attrgetter("field")), *name_changes)


def parse_model_changes(
    model: str | None, scales: Iterable[str], price: str | None, was: str | None
) -> tuple[NumberChange, ...]:
    """Parse the options that change the calls of one model. Raises SettingsError."""
    if not model:
        raise SettingsError("a price is that of one model; add --model, with a name from model_calls.model")
    if price is None:
        if was is not None or not scales:
            raise SettingsError("nothing to correct; add the new rates, such as --price input=2,cached=0.5,output=8")
        changes = parse_changes(scales, ())
        if other := next((change.field for change in changes if not is_usage(change.field)), None):
            raise SettingsError(f"--model cannot scale {other[:80]}; scale a cost or tokens, or leave out --model")
        return tuple(replace(change, model=model) for change in changes)

    if scales:
        raise SettingsError("--price and --scale cannot be combined; run the command once for each")
    rates, former_rates = parse_rates("--price", price), () if was is None else parse_rates("--was", was)
    return (NumberChange("price", COST_FIELD, None, model=model, rates=rates, former_rates=former_rates),)


def apply_changes(
    outcome: OutcomeFields,
    changes: Iterable[NumberChange],
    call: CallContext | None = None,
    report: Report = lambda _: None,
) -> OutcomeFields:
    """Return the outcome with other numbers. Raises OverflowError if a result does not fit a double.

    Listed calls follow their total. If a cost of 4 is set to 1, calls of 1 and 3 then cost 0.25 and 0.75.

    A change of one model needs the outcome's context as a `call`. `report` is told why a call of it stays as it is.
    """
    for change in changes:
        if change.model is None:
            outcome = _change_field(outcome, change)
        elif call is None:
            continue
        elif change.action == "price":
            outcome = reprice(outcome, change, call, report)
        elif is_whole(outcome, change.model, call):
            outcome = _change_field(outcome, change)
        else:
            outcome = scale_part(outcome, change, call, report)
    return outcome


def _change_field(outcome: OutcomeFields, change: NumberChange) -> OutcomeFields:
    corrected = dict(outcome)
    names = _find_spellings(change.field, tuple(corrected))
    if change.new_name:
        if not names or _find_spellings(change.new_name, tuple(corrected)):
            return corrected  # a rename overwrites nothing
        corrected[change.new_name] = corrected[names[0]]
        corrected.pop(UNREADABLE_PREFIX + change.new_name, None)

    if CALLS_FIELD in corrected and change.field in _LISTED_FIELDS:
        total = corrected[names[0]] if names else None
        corrected[CALLS_FIELD] = _change_calls(corrected[CALLS_FIELD], change, total)

    if change.number is None:
        for name in names:
            del corrected[name]
    elif change.action == "scale":
        for name in names:
            corrected[name] = _multiply(corrected[name], change.number)
    else:
        for name in names or [change.field]:
            corrected[name] = change.number
            corrected.pop(UNREADABLE_PREFIX + name, None)
    return corrected


@lru_cache(maxsize=1024)
def _find_spellings(field: str, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the spellings of a field among an outcome's names, beginning with the spelling that counts."""
    spellings = (name for name in names if (call_field(name) or name) == field)
    return tuple(sorted(spellings, key=lambda name: (name != field, name)))


def _change_calls(listed: msgspec.Raw, change: NumberChange, total: float | None) -> msgspec.Raw:
    """Return the listed calls after a change of their total. If no call's share is known, their numbers are removed."""
    factor = change.number
    new_total = change.number if change.action == "set" else None
    if new_total is not None:
        if new_total == total:
            return listed
        factor = new_total / total if total else None

    calls = msgspec.json.decode(listed)
    is_changed = False
    for call in calls:
        old = call.pop(change.field, None)
        new = None if old is None or factor is None else _multiply(old, factor)
        if new_total is not None and len(calls) == 1:
            new = new_total
        if new is not None:
            call[change.field] = new
        is_changed |= new != old
    return msgspec.Raw(msgspec.json.encode(calls)) if is_changed else listed


def _multiply(number: float, factor: float) -> float:
    """Return the product in 15 digits, so that 1.4 cents are 0.014 and not 0.013999999999999999."""
    product = float(f"{number * factor:.15g}")
    if math.isinf(product):
        raise OverflowError
    return product


def _parse_scale(text: str) -> NumberChange:
    field, value = _split("--scale", text, "estimatedCost=0.01")
    factor = _parse_number(value)
    if factor is None:
        raise SettingsError(f"--scale {text[:80]!r} has no factor; write it as --scale estimatedCost=0.01")
    return NumberChange("scale", field, factor)


def _parse_assignment(text: str) -> NumberChange:
    field, value = _split("--set", text, "solved=true")
    number = _BOOLEANS.get(value.lower(), _parse_number(value))
    if value and number is None:
        raise SettingsError(f"--set {text[:80]!r} has no number; write a number, true, false, or nothing to remove it")
    return NumberChange("set", field, number)


def _parse_rename(text: str) -> NumberChange:
    field, new_name = _split("--rename", text, "amount_usd=amount")
    new_name, _ = _split("--rename", f"{new_name}=", "amount_usd=amount") if new_name else (field, "")
    if new_name == field:
        raise SettingsError(f"--rename {text[:80]!r} has no other name; write it as --rename amount_usd=amount")
    return NumberChange("rename", field, None, new_name)


def _split(option: str, text: str, example: str) -> tuple[str, str]:
    """Return the standard name of the field, and the text of the value."""
    field, _, value = text.rpartition("=")
    if not 0 < len(field) <= MAX_NAME_LENGTH:
        raise SettingsError(f"{option} {text[:80]!r} needs a field and a value; write it as {option} {example}")
    if canonical_field("outcome", field) or field.startswith(MARKER_PREFIX):
        raise SettingsError(f"{option} cannot change {field}; name one of the outcome's numbers, such as estimatedCost")
    return call_field(field) or field, value


def _parse_number(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None
