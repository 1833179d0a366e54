"""Evidence: each deciding metric's source covers the units compared, and no material share of records is missing."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from contracts.flags import Metric
from readout.assessment import NIGHTLY, Assessment
from readout.format import listed, moment, plain, share, shortlist
from readout.observed import MetricSeen
from readout.proofs.proof import Objection, Proof
from readout.result import MetricRow, Rule

_MATERIAL: Final = 0.1
"""The share of records that may be missing in all variations alike."""

_MOST_UNCOVERED: Final = 0.5

_FEEDBACK: Final = 0.75
"""If fewer of control's units have a value, the metric is feedback that only some give, or a judge's sample."""

_NAMES: Final = "\0"
"""Stands for the names of all metrics with the same fault."""


class _Fault(NamedTuple):
    rule: Rule
    text: str
    breaks: bool = False


def prove_evidence(assessment: Assessment) -> Proof:
    # Internal traffic shows whether every metric receives values.
    is_internal = assessment.observed.phase == "internal"
    rows = [row for row in assessment.rows.values() if is_internal or row.role != "other"]

    faults: dict[_Fault, list[str]] = {}
    for row in rows:
        seen = assessment.trial.metrics[row.name]
        if fault := _unfit(assessment, row, seen) or _uncovered(row, seen):
            faults.setdefault(fault, []).append(row.name)

    objections = [*_missing_records(assessment)]
    for fault, metrics in faults.items():
        text = fault.text.replace(_NAMES, shortlist([*map(plain, metrics)]))
        objections.append(Objection(fault.rule, text, fault.breaks, metrics))
    return Proof("evidence", _figure(assessment, rows), objections)


def describe_gaps(assessment: Assessment) -> Iterator[str]:
    """Say which metrics have had no event, and which units are left out because a source did not cover them."""
    silent = [
        plain(metric.name)
        for metric in assessment.deciding
        if isinstance(metric, Metric) and metric.reads == "outcome" and not assessment.rows[metric.name].problem
        if all(sample.arm and not sample.read for sample in assessment.trial.metrics[metric.name].overall)
    ]
    if silent:
        yield f"No event has come for {shortlist(silent)}, which counts as 0. If some were due, check the event's name."

    by_gaps: dict[str, list[str]] = {}
    for name, seen in assessment.trial.metrics.items():
        if gaps := [f"{moment(since)} to {moment(until)}" for since, until in seen.coverage.gaps]:
            by_gaps.setdefault(shortlist(gaps), []).append(plain(name))
    for gaps_text, names in by_gaps.items():
        yield f"Unknown for lack of rows, in all variations: {shortlist(names)} of units from {gaps_text} UTC."


def _figure(assessment: Assessment, rows: Sequence[MetricRow]) -> str:
    covered = min((1 - _uncovered_share(row) for row in rows), default=1)
    refused = sum(assessment.refused)
    least = "" if covered == 1 else "at least "
    records = {0: "no record is", 1: "1 record is"}.get(refused, f"{refused:,} records are")
    return f"Each metric's source covers {least}{share(covered)} of the units; {records} missing."


def _missing_records(assessment: Assessment) -> Iterator[Objection]:
    observed = assessment.observed
    if observed.losses.unaccounted:
        text = "Records are missing from the account, so the figures may be wrong: run evidence verify."
        yield Objection("accounted", text, breaks=True)

    refused = assessment.refused
    units = [observed.units[name] for name in assessment.names]
    counts = listed(f"{count:,} of {name}" for name, count in zip(assessment.names, refused, strict=True))
    if assessment.has_unequal_refusals:
        text = f"The variations differ in refused records, {counts}: see evidence dlq ls."
        yield Objection("refused", text, breaks=True)
    elif sum(refused) > _MATERIAL * sum(units):
        yield Objection("refused", f"Many records were refused, {counts}: see evidence dlq ls, and replay them.")

    if observed.losses.expired > _MATERIAL:
        yield Objection("gap", f"Records of {share(observed.losses.expired)} of the time were lost: see the view gaps.")


def _unfit(assessment: Assessment, row: MetricRow, seen: MetricSeen) -> _Fault | None:
    """Return what is wrong with the values of a metric that cannot be compared."""
    names = assessment.names
    if row.verdict != "unfit":
        return None
    if row.stopped_at:
        text = f"No unit has had a value for {_NAMES} since {moment(row.stopped_at)} UTC: was the field renamed?"
    elif row.value is None and row.control_value is None:
        text = f"No outcome has a value for {_NAMES}: is the event or the field misspelt? See evidence doctor."
    elif row.kind == "proportion" and {row.value, row.control_value} <= {1, None} and seen.overall.control.arm:
        lacking = share(1 - min(row.known, row.control_known))
        text = (
            f"Every value for {_NAMES} is yes, and {lacking} of the units have none: does the service leave out false? "
            "Then add missing: 0 to the metric."
        )
    elif row.known == row.control_known == 1:
        silent = names.control if seen.overall.candidate.read else names.candidate
        text = f"No event for {_NAMES} has come from {silent}, though others have some: is it still published?"
    elif row.known > 0 and 0 < row.control_known < _FEEDBACK:
        text = (
            f"{share(row.known)} of {names.candidate}'s units have a value for {_NAMES}, and "
            f"{share(row.control_known)} of {names.control}'s, so these units may not be comparable. Count over all "
            "units instead, with missing: 0 and one metric each for good and bad feedback; or let a judge sample all "
            "variations at one rate."
        )
        return _Fault("unfit", text)
    else:
        text = _unequal_losses(assessment, row)
    return _Fault("unfit", text, breaks=True)


def _unequal_losses(assessment: Assessment, row: MetricRow) -> str:
    observed, names = assessment.observed, assessment.names
    lacks = {names.control: 1 - row.control_known, names.candidate: 1 - row.known}
    worst, other = sorted(lacks, key=lambda name: -lacks[name])
    units = max(observed.units[worst], 1)
    unanswered = sum(observed.marks.get(mark, {}).get(worst, 0) for mark in ("failed", "cancelled")) / units

    cause = "was the field renamed?"
    if unanswered > lacks[worst] / 2:
        cause = f"{share(unanswered)} had a call that failed or was cancelled."
    elif observed.losses.refused.get(worst, 0) / units > lacks[worst] / 2:
        cause = "their records were refused."
    most, least = share(lacks[worst]), share(lacks[other])
    return f"{most} of {worst}'s units have no value for {_NAMES}, {least} of {other}'s: {cause}"


def _uncovered(row: MetricRow, seen: MetricSeen) -> _Fault | None:
    """Return for which units a metric's source has not delivered, if they are too many."""
    coverage = seen.coverage
    if coverage.problem:
        return _Fault("coverage", f"No figures for {_NAMES}: {coverage.problem}.")

    if row.value is None:
        return _Fault("coverage", f"No unit of {row.variation} has a value for {_NAMES} yet.")
    if not coverage.gaps:
        return None

    since, until = coverage.gaps[-1]
    delay = NIGHTLY + timedelta(seconds=row.window if row.is_provisional else 0)
    if coverage.has_tail and until - since > delay:
        return _Fault("coverage", _describe_tail(since, coverage.stray_id))
    if _uncovered_share(row) > _MOST_UNCOVERED and not row.is_provisional:
        return _Fault(
            "coverage", f"The source of {_NAMES} covers only {share(1 - _uncovered_share(row))} of the units."
        )
    return None


def _describe_tail(since: datetime, stray_id: str | None) -> str:
    whose = f"{_NAMES} of units from {moment(since)} UTC on"
    if stray_id is None:
        return f"Nothing has come for {whose}."
    return f"No row joins for {whose}, though rows have come; one has the ID {stray_id!r}."


def _uncovered_share(row: MetricRow) -> float:
    return row.uncovered_units / max(row.uncovered_units + row.units + row.control_units, 1)
