"""Tells apart the three situations behind the step `pause`, which ask different things of a reader.

Harm must be stopped, a doubt about the data must be fixed or waived, and a trade-off needs a choice.
"""

from collections.abc import Iterator, Mapping
from typing import Final, Literal, get_args

from contracts.releases.commands import command, flag_command
from contracts.text.formatting import count_of
from readout.decide.explain.margins import smallest_margin
from readout.format import change, format_value, join_names, plain, shortlist
from readout.result import STOP_STEPS, BaseReadout, FullReadout, MetricRow, ReasonCode, ReasonRow, shown_difference

PauseKind = Literal["trade_off", "doubt", "harm"]
"""In ascending order of urgency."""

_DOUBTS: Final[Mapping[ReasonCode, str]] = {
    "accounted": "all records are accounted for",
    "refused": "the missing records are found",
    "split": "the traffic split is explained",
    "balance": "the variations' units are alike",
    "ids": "the shared IDs are corrected",
    "unfit": "the data for {metrics} is corrected",
    "coverage": "the data for {metrics} is complete",
}
"""What ends each doubt about the data."""


def pause_kind(readout: BaseReadout) -> PauseKind | None:
    """Return the most urgent situation among the paused candidates; None unless the flag's next step is `pause`."""
    if readout.next_step != "pause":
        return None
    kinds = (kind_of(readout, name) for name in readout.next_steps)
    return max(filter(None, kinds), key=get_args(PauseKind).index, default="harm")


def stops_harm(readout: BaseReadout) -> bool:
    """Return whether the next step stops harm, rather than waiting for better data or for a choice."""
    return readout.next_step in STOP_STEPS and pause_kind(readout) in {None, "harm"}


def kind_of(readout: BaseReadout, candidate: str) -> PauseKind | None:
    """Return why a candidate is paused; None if it is not.

    A worse guardrail is the price of a better primary metric, and otherwise harm. So is every unlisted objection.
    """
    if readout.next_steps[candidate] != "pause":
        return None
    if not isinstance(readout, FullReadout) or readout.compared_state != "ab" or readout.is_outdated:
        return "harm"

    gain, prices = _gain_and_prices(readout, candidate)
    price_names = {row.name for row in prices} if gain else set()
    reasons = _reasons(readout, candidate)
    explained = price_names | {reason.metric for reason in reasons if reason.rule == "ids"}
    others = {
        reason.rule
        for reason in reasons
        if not (reason.rule in {"worse", "segment", "recent", "later_visits"} and reason.metric in explained)
    }
    if not others.issubset(_DOUBTS):
        return "harm"
    return "trade_off" if price_names and not others else "doubt" if others else "harm"


def pause_headline(readout: FullReadout) -> str:
    """Return the headline about the candidates that are paused for the most urgent cause."""
    kind = pause_kind(readout)
    names = [name for name in readout.next_steps if kind_of(readout, name) == kind]
    if kind == "trade_off":
        return "Your choice: " + "; ".join(_summarise_trade_off(readout, name) for name in names)
    if kind == "doubt":
        subject = f" on {join_names(names)}" if readout.has_several_candidates else ""
        return f"No verdict{subject} until {_end_of_doubt(readout, names[0])}"
    return f"{'Do not roll out' if readout.imported else 'Pause the rollout of'} {join_names(names)}"


def explain_trade_off(readout: FullReadout, candidate: str) -> Iterator[str]:
    """Yield the gain and the price with what each is per, and both ways on."""
    gain, prices = _gain_and_prices(readout, candidate)
    values = [
        f"{plain(row.name)}, at {format_value(row.value, row)} against {format_value(row.control_value, row)} "
        f"({readout.values_per.get(row.name, 'per unit')})"
        for row in filter(None, (gain, *prices))
    ]
    yield f"The gain is {values[0]}; the price is {join_names(values[1:])}."

    margins = join_names(f"margin: {smallest_margin(row) or '…'} for {row.name}" for row in prices)
    edit = f"write {margins} in {readout.decision.file or 'the flag file'}"
    then = "and run" if readout.imported else "and deploy it. Then run"
    yield f"To accept that price, {edit}, {then} {next_command(readout)}. Otherwise keep {readout.control}."


def next_command(readout: BaseReadout) -> str:
    """Return the command that turns an edit of the flag file into the next step."""
    if readout.imported:
        return readout.imported.repeat_command or "the import again"
    if readout.release:
        return command("advance", readout.flag_key)
    return flag_command("readout", readout.flag_key)


def describe_accepted_prices(readout: FullReadout) -> list[str]:
    """Name the guardrails on which a winner is worse, but within the margin."""
    prices = [
        f"{plain(row.name)} ({change(row)}, margin {row.margin})"
        + (f" with {row.variation}" if readout.has_several_candidates else "")
        for row in readout.metrics
        if readout.next_steps[row.variation] in {"expand", "make_default"}
        if row.role == "guardrail" and row.verdict == "as_good" and shown_difference(row) == "worse"
    ]
    return [f"The accepted price: {join_names(prices)}."] if prices else []


def _reasons(readout: FullReadout, candidate: str) -> list[ReasonRow]:
    return [reason for reason in readout.reasons if reason.variation == candidate and reason.rule != "ended"]


def _gain_and_prices(readout: FullReadout, candidate: str) -> tuple[MetricRow | None, list[MetricRow]]:
    """Return the primary metric if it is better, and the guardrails that are worse."""
    rows = [row for row in readout.metrics if row.variation == candidate]
    gain = next((row for row in rows if row.role == "primary" and row.verdict == "better"), None)
    return gain, [row for row in rows if row.role == "guardrail" and row.verdict == "worse"]


def _summarise_trade_off(readout: FullReadout, candidate: str) -> str:
    gain, prices = _gain_and_prices(readout, candidate)
    better, *worse = (f"{plain(row.name)} ({change(row)})" for row in filter(None, (gain, *prices)))
    return f"{candidate} is better on {better}, but worse on {shortlist(worse)}"


def _end_of_doubt(readout: FullReadout, candidate: str) -> str:
    """Say what ends a candidate's first doubt, as in "93 rejected records are replayed"."""
    doubts = [reason for reason in _reasons(readout, candidate) if reason.rule in _DOUBTS]
    rule = doubts[0].rule
    rejections = next((check for check in readout.checks if check.name == "refused" and not check.ok), None)
    if rule == "refused" and rejections and not doubts[0].metric:
        count = rejections.by_variation[readout.control] + rejections.by_variation[candidate]
        if readout.imported:
            return f"{count_of(count, 'skipped row', 'are')} corrected"
        return f"{count_of(count, 'rejected record', 'are')} replayed"

    metrics = dict.fromkeys(plain(reason.metric) for reason in doubts if reason.rule == rule and reason.metric)
    return _DOUBTS[rule].format(metrics=shortlist([*metrics]) or "the metrics")
