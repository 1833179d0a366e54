"""The texts about a unit, the same on the terminal and on the page.

They say whether the unit counts in the readout, and list its records and the ends of its metric windows by time.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from itertools import count
from operator import itemgetter
from typing import Final, NamedTuple

from contracts.formatting import amount, in_unit
from readout.format import moment
from readout.unit_result import REASONS, LeftOut, MetricOfUnit, RecordOfUnit, UnitUnderFlag, UnitWindow

_LEFT_OUT: Final[Mapping[LeftOut, str]] = {
    "uncovered": "its source has a gap at that time",
    "interrupted": "a variation stopped in its window",
}


def headline(under: UnitUnderFlag) -> str:
    """Say whether the unit counts in a flag's readout: for which variation, or why not."""
    if under.counts_as is not None:
        return f"Counts in the readout as {under.counts_as}"
    return f"Does not count in the readout: {under.why}"


def metric_value(metric: MetricOfUnit) -> str:
    """Return the value of a metric, or why there is none."""
    if metric.problem:
        return "table not read"
    if not metric.is_known:
        return f"not known until {moment(metric.known)}"
    if metric.value is None:
        return _why_none(metric)
    if metric.kind == "proportion":
        return yes_or_no(metric.value)
    return in_unit(amount(metric.value, metric.kind), metric.measured_in)


def _why_none(metric: MetricOfUnit) -> str:
    if metric.is_deleted:
        return "not known any more"
    if metric.left_out:
        return f"left out: {_LEFT_OUT[metric.left_out]}"
    return "none came" if metric.unit is None else f"none; each {metric.unit} counts once, with its first unit"


def numbers(under: UnitUnderFlag, metric: MetricOfUnit) -> str:
    """List the records that a metric's value comes from, by their numbers in the unit's timeline."""
    places = {record.place: number for number, record in enumerate(under.records, 1)}
    return ", ".join(str(places[place]) for place in metric.records)


def yes_or_no(value: float) -> str:
    """Format 1 as "yes", 0 as "no", and any other value as a number."""
    return {1.0: "yes", 0.0: "no"}.get(value, f"{value:g}")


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


def timeline(under: UnitUnderFlag) -> Iterator[TimelineLine]:
    """Yield the lines of a unit under a flag."""
    entries: list[tuple[datetime, RecordOfUnit | UnitWindow]] = [(window.end, window) for window in under.windows]
    entries += [(record.time, record) for record in under.records]
    entries.sort(key=itemgetter(0))  # a window's end comes before a record of the same time
    numbers = count(1)
    for (time, entry), brackets in zip(entries, _brackets(entries, under.windows), strict=True):
        if isinstance(entry, UnitWindow):
            yield TimelineLine(
                time, brackets, None, "window", "", f"{entry.variation} · {'ends' if entry.is_open else 'ended'}"
            )
        else:
            details = " · ".join(filter(None, _details(entry)))
            yield TimelineLine(
                time, brackets, next(numbers), entry.kind or "", entry.fate.replace("_", " "), details, entry.trace_id
            )


def _brackets(
    entries: Sequence[tuple[datetime, RecordOfUnit | UnitWindow]], windows: Sequence[UnitWindow]
) -> Iterator[str]:
    """Yield for each line of the timeline the bracket characters that show the extent of the metric windows.

    Overlapping windows are drawn in separate columns, called lanes.
    """
    lanes: list[list[tuple[int, int]]] = []
    for window in windows:
        begin = next(number for number, (time, _) in enumerate(entries) if time >= window.start)
        end = next(number for number, (_, entry) in enumerate(entries) if entry is window)
        free = next((lane for lane in lanes if lane[-1][1] < begin), None)
        if free is None:
            lanes.append(free := [])
        free.append((begin, end))

    for number in range(len(entries)):
        yield "".join(_bracket_at(number, lane) for lane in lanes)


def _bracket_at(number: int, lane: Sequence[tuple[int, int]]) -> str:
    """Return the character for one line of a column of brackets. `lane` has each bracket's first and last line."""
    for begin, end in lane:
        if number == begin:
            return "┌"
        if begin < number <= end:
            return "└" if number == end else "│"
    return " "


def _details(record: RecordOfUnit) -> Iterator[str | None]:
    yield f"{record.variation}, not the variation of its window" if record.mismatched else record.variation
    if record.reason is not None:
        yield record.flag_key if record.reason == "unknown_flag" else record.event
        yield REASONS.get(record.reason, record.reason)
    elif record.kind == "exposure":
        yield ", ".join(
            filter(None, (record.model_route, record.prompt_version, record.retrieval_profile, record.settings))
        )
        yield "a fallback" if record.fallback_used else None
        yield "the call failed" if record.failed else None
    elif record.kind == "guardrail":
        yield " ".join([record.guardrail or "", *map(yes_or_no, (record.values or {}).values())])
        yield record.severity
        yield "confirmed" if record.confirmed else "not confirmed"
    else:
        values = record.values or {}
        yield ", ".join(f"{name} {value:g}" for name, value in values.items()) or record.event
