"""Says what has changed, and how to repair it. Signals and readouts use the same words."""

import shlex
from collections.abc import Iterator

from contracts.durations import HOUR, SECOND, Instant
from contracts.flag_files.exclusions import AttributeValue, write_entry
from contracts.metrics.request_fields import COST_FIELD
from contracts.text.formatting import amount, share
from contracts.text.one_line import safe_text
from contracts.times import format_minute, format_time
from contracts.wire.spellings import call_field
from signals.changed_data.change import DataChange
from signals.changed_data.watch import DataWatch, WatchedField
from signals.signal import BEFORE_REPAIR


def summarise_change(watch: DataWatch, change: DataChange) -> str:
    """Return the summary of a signal."""
    repair = describe_repair(watch, change)
    return describe_change(change) + (BEFORE_REPAIR + repair if repair else "")


def describe_change(change: DataChange) -> str:
    """Return a sentence without its capital letter and its full stop."""
    since, until = map(format_minute, change.span)
    when = f"from {since} to {until} UTC" if change.is_over else f"since {since} UTC"
    event = change.source.title + (f" of {' and '.join(change.variations)}" if change.variations else "")
    some = "some " if change.is_mixed else ""

    match change.kind:
        case "replaced_event":
            what = f"{event} is silent, and {change.new_name} comes instead"
        case "lost_field":
            noun = "attribute" if change.source.kind == "exposure" else "field"
            state = (
                f"in {share(change.changed)} of the events instead of {share(change.usual)}"
                if change.changed
                else "absent"
            )
            instead = f", and {change.new_name} comes instead" if change.new_name else ""
            what = f"the {noun} {change.field} in {event} is {state}{instead}"
        case "scale":
            size = (
                f"{change.factor:,.0f} times as large" if change.factor > 1 else f"1/{1 / change.factor:,.0f} as large"
            )
            what = f"{change.field} in {some}{event} is about {size}, typically {amount(change.changed)}"
        case "impossible_latency":
            what = f"{change.field} in {some}{event} is typically {amount(change.changed)}, too low for milliseconds"
    return safe_text(f"{when}, {what}")


def describe_repair(watch: DataWatch, change: DataChange) -> str | None:
    """Return what repairs the stored events, as an order without a capital letter; None if nothing does.

    An outage that sends `error` in place of `solved` looks like a rename, whose repair would make failures successes.
    """
    repair = _describe_edit(watch, change) or _describe_correction(watch, change)
    if repair and change.new_name:
        old_name = change.field or change.source.title
        repair = f"check that {change.new_name} means the same as {old_name}, and only then {repair}"
    return repair and safe_text(repair)


def _describe_edit(watch: DataWatch, change: DataChange) -> str | None:
    """Return the edit of the flag file that makes it read both names."""
    source, new_name = change.source, change.new_name
    if new_name and change.kind == "replaced_event" and source.kind == "outcome" and not source.has_calls:
        names = ", ".join(map(write_entry, (*source.names, new_name)))
        return f"write event: [{names}] in each metric that reads {source.title}"

    excluded = watch.excluded_values.get(change.field, ()) if source.kind == "exposure" else ()
    if new_name and excluded and None not in excluded:
        entries = ", ".join(write_entry(AttributeValue(new_name, value)) for value in excluded)
        return f"add {entries} to the flag's exclusions"
    return None


def _describe_correction(watch: DataWatch, change: DataChange) -> str | None:
    field = change.watched
    if not isinstance(field, WatchedField) or field.use != "value" or field.source.kind != "outcome":
        return None

    options = [option for name in field.source.names for option in _option("event", name)]
    # A rename or a price overwrites nothing, so it begins early enough for all that the sample lacks.
    early_start = ["--since", _write_second(change.span.since // HOUR * HOUR - HOUR)]
    if change.kind != "lost_field":
        options += [*_select_scaled(watch, change), *_option("scale", f"{field.name}={1 / change.factor:.12g}")]
        options += ["--why", "wrong unit"]
    elif change.new_name:
        options += [*early_start, *_option("rename", f"{change.new_name}={field.name}"), "--why", "renamed"]
    elif field.source.has_calls and call_field(field.name) == COST_FIELD:
        options = ["--model", "MODEL", *early_start, "--price", "RATES", "--why", "no price"]
    else:
        return None
    return f"{'' if change.is_over else 'fix the service, and '}run evidence correct {shlex.join(options)}"


def _select_scaled(watch: DataWatch, change: DataChange) -> Iterator[str]:
    """Yield the options that select only the changed outcomes. A placeholder makes the command refuse to run."""
    yield from _option("flag", watch.flag_key if change.has_flag else "")
    for variation in change.variations:
        yield from _option("variation", variation)
    selects_others = change.is_mixed
    for condition in change.source.where:
        if len(condition.texts) == 1 and not (condition.is_negated or condition.has_null or condition.numbers):
            yield from _option("attribute", f"{condition.field}={condition.texts[0]}")
        else:  # no option says this, and the outcomes that fail it were never looked at
            selects_others = True
    if selects_others:
        yield from ("--attribute", "WHICH_EVENTS")

    since, until = change.span
    yield from ("--since", _write_second(since))
    yield from ("--until", _write_second(until + SECOND - 1) if change.is_over else "TIME_OF_THE_FIX")


def _option(name: str, value: str) -> list[str]:
    return [f"--{name}={value}"] if value.startswith("-") else [f"--{name}", value]


def _write_second(time: Instant) -> str:
    return f"{format_time(time)[:19]}Z"
