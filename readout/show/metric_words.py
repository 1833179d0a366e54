"""The texts in the table of metrics, and about a metric's example traces."""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

import msgspec

from contracts.text.formatting import count_of, duration, share, single_value
from readout.decide.explain.explanation import (
    is_deleted,
    is_guessed,
)
from readout.decide.explain.undecided import (
    far_worse,
)
from readout.format import (
    capitalize_first,
    change,
    count_units,
    format_value,
    is_percentage,
    join_names,
    plain,
    unit_name,
    with_unit,
)
from readout.result import EffectRow, FullReadout, MetricRow, TraceRow, shown_difference
from readout.show.lineup import describe_ramp

VERDICTS: Final = {
    "better": "better",
    "as_good": "as good",
    "worse": "worse",
    "open": "inconclusive",
    "too_few": "too few units",
    "unfit": "not comparable",
}

_DAY_S: Final = 86_400
_NOTABLE_SHARE: Final = 0.2  # of the margin of error


def verdict(readout: FullReadout, row: EffectRow) -> str:
    """Return the words for a metric's verdict, such as "as good".

    Before the A/B test, the words only say whether there are values or harm.
    """
    if is_guessed(readout):
        return ""
    if is_deleted(readout):
        return "unknown"
    if row.verdict != "worse" and _is_far_worse(readout, row):
        return "far worse so far"
    if readout.compared_state == "internal":
        return "none counts yet" if isinstance(row, MetricRow) and row.value is None else "has values"
    return _describe_verdict(readout, row)


def _describe_verdict(readout: FullReadout, row: EffectRow) -> str:
    if readout.compared_state == "canary" and row.verdict == "open" and shown_difference(row) == "worse":
        return "worse, maybe within margin"
    if readout.compared_state == "canary" and row.verdict == "open" and row.effect is not None:
        return "no harm shown"
    if _has_unconfirmed_gain(row):
        return "at least as good"
    return VERDICTS[row.verdict]


def footnotes(readout: FullReadout) -> list[str]:
    """Name the confidence levels, and explain each verdict that the interval alone seems to contradict."""
    if not _is_judged(readout):
        return []
    rows = main_rows(readout)
    gains = (
        f"The gain on {name_in_sentence(readout, row)} is not significant {_condition_of_gain(row)}."
        for row in filter(_has_unconfirmed_gain, rows)
    )
    return [*_describe_confidence(rows), *gains, *_describe_strict_verdicts(rows)]


def method_notes(readout: FullReadout) -> list[str]:
    """Explain what changes the figures of the table: the units' history, and caps."""
    return [*_describe_history(readout), *_describe_caps(readout)] if _is_judged(readout) else []


def _is_judged(readout: FullReadout) -> bool:
    return not (is_guessed(readout) or is_deleted(readout) or readout.compared_state == "internal")


def main_rows(readout: FullReadout) -> list[MetricRow]:
    """Return the rows of the table of metrics, which leaves out the helper metrics."""
    return [row for row in readout.metrics if row.name not in readout.helper_metrics]


def helper_rows(readout: FullReadout) -> list[MetricRow]:
    """Return the rows of the helper metrics, if they are compared."""
    return [row for row in readout.metrics if row.name in readout.helper_metrics and row.effect is not None]


def describe_helpers(readout: FullReadout) -> str:
    """List the changes in the helper metrics, as in "solved at first (+7.1 points) and total cost (+16%, worse)"."""
    return join_names(
        f"{name_in_sentence(readout, row)} ({change(row)}{', worse' if row.verdict == 'worse' else ''})"
        for row in helper_rows(readout)
    )


def describe_weighting(readout: FullReadout) -> str:
    """State a change of the split, and the figures that a spreadsheet would show for it if they differ notably."""
    ramp = describe_ramp(readout)
    shown = {(row.name, row.variation): row for row in readout.metrics}
    plain_figures = [
        f"{name_in_sentence(readout, row)} is {format_value(row.value, row)} against "
        f"{format_value(row.control_value, row)} ({change(row)})"
        for row in readout.unweighted
        if _differs_notably(row, shown[row.name, row.variation]) and not is_guessed(readout)
    ]
    if not plain_figures:
        return ramp
    return (
        f"{ramp} As a plain average over all {unit_name(readout.unit)}, {join_names(plain_figures)}. That misleads, "
        "because it compares different times."
    ).lstrip()


def _differs_notably(unweighted: MetricRow, weighted: MetricRow) -> bool:
    if unweighted.effect is None or weighted.effect is None or weighted.low is None:
        return False
    return abs(unweighted.effect - weighted.effect) > _NOTABLE_SHARE * (weighted.effect - weighted.low)


def name_in_sentence(readout: FullReadout, row: MetricRow) -> str:
    """Return a metric's name, with the candidate if there are several."""
    return f"{plain(row.name)} with {row.variation}" if readout.has_several_candidates else plain(row.name)


def _describe_history(readout: FullReadout) -> Iterator[str]:
    adjusted = [row for row in main_rows(readout) if row.cuped_width]
    if not adjusted:
        return
    gains = (f"{name_in_sentence(readout, row)} by {1 - (row.cuped_width or 1):.0%}" for row in adjusted)
    text = f"The {unit_name(readout.unit)}' history (CUPED) narrows the interval of {join_names(gains)}."
    unadjusted = [
        f"{change(plain_row)} for {name_in_sentence(readout, row)}"
        for row in adjusted
        if change(plain_row := _without_history(row)) != change(row)
    ]
    if unadjusted:
        text += f" It also corrects for how the groups differed before: the values alone give {join_names(unadjusted)}."
    yield text


def _without_history(row: MetricRow) -> MetricRow:
    """Return a row with the change that a reader would compute from its two values."""
    if row.value is None or row.control_value is None:
        return row
    effect = row.value - row.control_value
    relative = effect / abs(row.control_value) if row.relative is not None and row.control_value else None
    return msgspec.structs.replace(row, effect=effect, relative=relative)


def _describe_caps(readout: FullReadout) -> Iterator[str]:
    for row in readout.metrics:
        if sentences := [*_describe_cap(readout, row)]:
            yield " ".join(sentences)


def _describe_cap(readout: FullReadout, row: MetricRow) -> Iterator[str]:
    name = name_in_sentence(readout, row)
    if row.cap is not None:
        capped = count_units(row.capped_units or 0, row.unit or readout.unit)
        yield (
            f"{capitalize_first(name)} is capped at {format_value(row.cap, row)}, which limits {capped} in "
            f"{row.variation} and {row.control_capped_units:,} in {readout.control}."
        )
    if row.cause == "uncapped":
        yield f"Without the cap, {name} is worse, so the table has that change."
    elif row.uncapped_effect is not None:
        uncapped = msgspec.structs.replace(row, effect=row.uncapped_effect, relative=row.uncapped_relative)
        yield f"Without the cap, the change in {name} is {change(uncapped)}."


def _describe_confidence(rows: Sequence[MetricRow]) -> Iterator[str]:
    levels = []
    margin_levels = []
    for row in rows:
        analysis = " in the final analysis" if row.is_final else ""
        if row.confidence:
            subject = f"the primary metric{analysis}" if row.role == "primary" else "other metrics"
            levels.append(f"{_format_level(row.confidence)} for {subject}")
        if row.margin_confidence:
            margin_levels.append(f"{_format_level(row.margin_confidence)} one-sided for a guardrail's margin{analysis}")
    if levels:
        yield f"Confidence levels: {join_names(dict.fromkeys(levels + margin_levels))}."


def _describe_strict_verdicts(rows: Sequence[MetricRow]) -> Iterator[str]:
    if names := dict.fromkeys(plain(row.name) for row in rows if row.verdict == "worse" and row.margin_is_default):
        yield f"The flag file has no margin for {join_names(names)}, so any significant regression counts as worse."


def _has_unconfirmed_gain(row: EffectRow) -> bool:
    """Return whether a metric is only as good, although its whole interval is better than no change."""
    return row.verdict == "as_good" and shown_difference(row) == "better"


def _condition_of_gain(row: MetricRow) -> str:
    """Name the stricter test that an unconfirmed gain has failed."""
    if row.second_reading:
        return row.second_reading
    level = f"at {_format_level(row.confidence)} confidence" if row.confidence else "yet"
    return f"{level}, in the worst case for its missing values" if row.missing_data_bias else level


def _format_level(confidence: float) -> str:
    return f"{confidence * 100:.4g}%"


def tone(readout: FullReadout, row: EffectRow) -> str:
    """Return the verdict that sets a row's colour: its own, or `worse` if its provisional values are far worse."""
    return "worse" if _is_far_worse(readout, row) else row.verdict


def _is_far_worse(readout: FullReadout, row: EffectRow) -> bool:
    """Return whether a metric's provisional values are far worse than control's. That never applies to a segment."""
    return isinstance(row, MetricRow) and (row.name, row.variation) in far_worse(readout)


def units(total: int, value_share: float) -> str:
    """Return the number of units with a value, as in "900", or "850 of 900" if some units have none."""
    with_value = round(total * value_share)
    return f"{total:,}" if with_value == total else f"{with_value:,} of {total:,}"


def closest_to_control(rows: Sequence[MetricRow]) -> MetricRow:
    """Return the row of a metric whose number of digits also tells control from the other candidates."""
    return min(rows, key=lambda row: abs(row.effect or math.inf))


def own_control(row: MetricRow, first_row: MetricRow) -> str:
    """Return a note such as "against 61%" if control's value in `row` differs from that in the metric's first row.

    This happens if candidates ran at different times, and so were compared with different units of control.
    """
    control_value = format_value(row.control_value, first_row)
    return "" if control_value == format_value(first_row.control_value, first_row) else f"against {control_value}"


def notes(readout: FullReadout, row: MetricRow) -> str:
    """Return short notes on a metric, such as its role and what its value is per."""
    parts: list[str] = [] if row.role == "other" else [row.role]
    if basis := readout.values_per.get(row.name):
        parts.append(basis)
    if row.window > _DAY_S and not row.is_provisional:
        extent = "up to" if readout.imported else "after"  # the end of an import cuts its windows short
        parts.append(f"{extent} {duration(row.window * 1_000_000)}")
    if row.elapsed and row.max_window:
        parts.append(f"so far, {share(row.elapsed)} of {duration(row.max_window * 1_000_000)}")
    elif row.counts_later_visits:
        parts.append("with later visits")
    if row.is_final:
        parts.append("final analysis")
    if row.uncovered_units:
        parts.append(f"{count_of(row.uncovered_units, 'unit')} not covered")
    if row.chosen_later:
        parts.append("chosen after the start")
    return ", ".join(parts)


def traces(readout: FullReadout) -> Iterator[tuple[MetricRow, list[TraceRow]]]:
    """Yield the row and the example traces of each metric that has traces."""
    if is_guessed(readout):
        return
    rows = {row.name: row for row in readout.metrics}
    for name, metric_traces in groupby(readout.traces, key=lambda trace: trace.metric):
        yield rows[name], [*metric_traces]


def describe_trace_selection(readout: FullReadout, row: MetricRow) -> str:
    """Say how the traces of a metric were chosen."""
    end = "highest" if row.goal == "decrease" else "lowest"
    quantity = "numerator" if row.kind == "ratio" else "value"
    return f"The newest traced {unit_name(row.unit or readout.unit)} with the {end} {quantity}s; not a random sample."


def format_trace_value(trace: TraceRow, row: MetricRow) -> str:
    """Format the metric value of the unit that an example trace belongs to; empty for a ratio."""
    if trace.value is None:
        return ""
    if is_percentage(row) and trace.value in {0, 1}:
        return "yes" if trace.value else "no"
    return format_value(trace.value, row) if is_percentage(row) else with_unit(single_value(trace.value), row)
