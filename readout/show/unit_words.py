"""The texts about a unit, the same on the terminal and on the page.

They say whether the unit counts in the readout, and list its records and the ends of its fact windows by time.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from itertools import count
from operator import itemgetter
from typing import Final, NamedTuple

from contracts.text.formatting import digits, in_unit, single_value
from contracts.wire.column_names import CALL_COLUMNS, call_columns
from readout.format import moment, with_visible_spaces
from readout.unit_result import REASONS, LeftOut, MetricOfUnit, RecordOfUnit, UnitUnderFlag, UnitWindow

_LEFT_OUT: Final[Mapping[LeftOut, str]] = {
    "uncovered": "its event or table has no data for that time",
    "interrupted": "a variation stopped in its window",
}


def headline(under_flag: UnitUnderFlag) -> str:
    """Say whether the unit counts in a flag's readout: for which variation, or why not."""
    if under_flag.counts_as is not None:
        return f"Counts in the readout as {under_flag.counts_as}"
    return f"Does not count in the readout: {under_flag.why}"


def metric_value(metric: MetricOfUnit) -> str:
    """Return the value of a metric, or why there is none."""
    if metric.problem:
        return "table not read"
    if not metric.is_known:  # `known` is the time at which its metric window ends
        return f"not known until {moment(metric.known)}"
    if metric.value is None:
        return _explain_missing_value(metric)
    if metric.kind == "proportion":
        return yes_or_no(metric.value)
    return in_unit(single_value(metric.value), metric.measured_in)


def _explain_missing_value(metric: MetricOfUnit) -> str:
    """Say why a unit has no value for a metric whose window has ended."""
    if metric.is_deleted:
        return "not known any more"
    if metric.left_out:
        return f"left out: {_LEFT_OUT[metric.left_out]}"
    return "none came" if metric.unit is None else f"none; each {metric.unit} counts once, with its first unit"


def numbers(under_flag: UnitUnderFlag, metric: MetricOfUnit) -> str:
    """List the records that a metric's value comes from, by their numbers in the unit's timeline."""
    places = {record.place: number for number, record in enumerate(under_flag.records, 1)}
    return ", ".join(str(places[place]) for place in metric.records)


def yes_or_no(value: float) -> str:
    """Format 1 as "yes", 0 as "no", and any other value as a number."""
    return {1.0: "yes", 0.0: "no"}.get(value, digits(value))


class TimelineLine(NamedTuple):
    """A record, or the end of a window."""

    time: datetime
    brackets: str
    """A character for each window at that time, `┌` where it begins and `└` where it ends."""
    number: int | None
    """The record's number, starting at 1; None for the end of a window."""
    kind: str
    fate: str
    details: str
    trace_id: str | None = None


def first_rejected(flag: UnitUnderFlag) -> str | None:
    """Return the position of a unit's first rejected record, as `evidence dlq show` takes it."""
    rejected = (record for record in flag.records if record.fate == "refused" and record.reason != "rerouted")
    return next((record.place for record in rejected), None)


def timeline(under_flag: UnitUnderFlag) -> Iterator[TimelineLine]:
    """Yield a line for each of the unit's records and for the end of each window, in order of time."""
    entries: list[tuple[datetime, RecordOfUnit | UnitWindow]] = [(window.end, window) for window in under_flag.windows]
    entries += [(record.time, record) for record in under_flag.records]
    entries.sort(key=itemgetter(0))  # a window's end comes before a record of the same time

    record_numbers = count(1)
    attempts_by_request = Counter(record.user_request_id for record in under_flag.records if record.kind == "exposure")
    for (time, entry), brackets in zip(entries, _brackets(entries, under_flag.windows), strict=True):
        if isinstance(entry, UnitWindow):
            details = f"{entry.variation} · {'ends' if entry.is_open else 'ended'}"
            yield TimelineLine(time, brackets, number=None, kind="window", fate="", details=details)
        else:
            details = " · ".join(filter(None, _details(entry)))
            if entry.user_request_id and attempts_by_request[entry.user_request_id] > 1:
                details += f" · part of the request {entry.user_request_id}"
            fate = entry.fate.replace("_", " ")
            yield TimelineLine(time, brackets, next(record_numbers), entry.kind or "", fate, details, entry.trace_id)


class _Bracket(NamedTuple):
    """The lines of the timeline that a window spans."""

    first_line: int
    last_line: int


def _brackets(
    entries: Sequence[tuple[datetime, RecordOfUnit | UnitWindow]], windows: Sequence[UnitWindow]
) -> Iterator[str]:
    """Yield for each line of the timeline the bracket characters that show the extent of the fact windows.

    Overlapping windows are drawn in separate columns.
    """
    columns: list[list[_Bracket]] = []
    for window in windows:
        first_line = next(line for line, (time, _) in enumerate(entries) if time >= window.start)
        last_line = next(line for line, (_, entry) in enumerate(entries) if entry is window)
        bracket = _Bracket(first_line, last_line)
        free_column = next((column for column in columns if column[-1].last_line < first_line), None)
        if free_column is None:
            columns.append([bracket])
        else:
            free_column.append(bracket)

    for line in range(len(entries)):
        yield "".join(_bracket_character(line, column) for column in columns)


def _bracket_character(line: int, column: Sequence[_Bracket]) -> str:
    """Return the character that a column of brackets has in one line of the timeline."""
    for bracket in column:
        if line == bracket.first_line:
            return "┌"
        if bracket.first_line < line <= bracket.last_line:
            return "└" if line == bracket.last_line else "│"
    return " "


def _details(record: RecordOfUnit) -> Iterator[str | None]:
    """Yield the phrases that describe a record: its variation, then why it was not joined, or else its content.

    A phrase that does not apply is None.
    """
    variation = record.variation and with_visible_spaces(record.variation)
    yield f"{variation}, not the variation of its window" if record.mismatched else variation
    yield "a correction, at its original's time" if record.own_time else None
    if record.reason is not None and not record.own_time:
        yield record.flag_key if record.reason == "unknown_flag" else record.event
        yield REASONS.get(record.reason, record.reason)
    elif record.kind == "exposure":
        yield ", ".join(
            filter(None, (record.model_route, record.prompt_version, record.retrieval_profile, record.settings))
        )
        yield "a fallback" if record.fallback_used else None
        yield "the call failed" if record.failed else None
    elif record.kind == "guardrail":
        results = [yes_or_no(value) for value in (record.values or {}).values()]
        yield " ".join([record.guardrail or "", *results])
        yield record.severity
        yield "confirmed" if record.confirmed else "not confirmed"
    else:
        values = _without_copies(record.values or {})
        without_separators = {name: digits(value).replace(",", "") for name, value in values.items()}
        yield ", ".join(f"{name} {number}" for name, number in without_separators.items()) or record.event


def _without_copies(values: Mapping[str, float]) -> dict[str, float]:
    """Leave out the values that an import has copied to a standard name, such as `cost_usd` to `estimatedCost`."""
    sources = call_columns(values.keys() - CALL_COLUMNS.keys())
    copies = {name for name, source in sources.items() if values.get(name) == values[source]}
    return {name: value for name, value in values.items() if name not in copies}
