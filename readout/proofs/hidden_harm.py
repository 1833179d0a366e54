"""Finds harm that the first windows of all units hide: in a segment, in recent traffic, or in a segment of that."""

from collections.abc import Iterator, Sequence

from msgspec import structs

from contracts.flags import Metric, Ratio
from readout.assessment import Assessment
from readout.format import change, plain
from readout.observed import RECENT_SEGMENTS, MetricSeen
from readout.proofs.execution import UNANSWERED
from readout.proofs.proof import Objection
from readout.result import GOOD, EffectRow, HarmRow, SegmentRow
from readout.verdicts import Standard, looks_worse


def find_hidden_harm(assessment: Assessment) -> Iterator[Objection]:
    """Yield the objections of segments, and then those of recent traffic."""
    if assessment.observed.phase == "internal":
        return

    trial = assessment.trial
    recent = [
        objection
        for metric in assessment.deciding
        for objection in _in_recent_traffic(assessment, metric, trial.metrics[metric.name])
    ]
    for metric in assessment.deciding:
        is_worse = assessment.rows[metric.name].verdict == "worse"
        is_worse_lately = is_worse or any(metric.name in objection.metrics for objection in recent)
        in_test = _harmed(assessment.segments, metric, is_worse_overall=is_worse)
        lately = _harmed(assessment.recent_segments, metric, is_worse_overall=is_worse_lately)
        if not is_worse:
            in_test += _doubtful(assessment.segments_in_one_look, metric)
        if not is_worse_lately:
            lately += _doubtful(assessment.recent_segments, metric)

        # One objection per segment: harm before doubt, and the whole test before its last days.
        candidates = [*((row, None) for row in in_test), *((row, RECENT_SEGMENTS) for row in lately)]
        objections: dict[tuple[str, str], Objection] = {}
        for row, days in sorted(candidates, key=lambda candidate: candidate[0].verdict != "worse"):
            objections.setdefault((row.attribute, row.value), _of_segment(row, days))
        yield from objections.values()

    yield from recent
    yield from _in_recent_traffic(assessment, UNANSWERED, trial.calls.unanswered)


def _harmed(segments: Sequence[SegmentRow], metric: Metric | Ratio, *, is_worse_overall: bool) -> list[SegmentRow]:
    """Return the segments in which a metric is worse.

    If it is worse for all units together, a segment is to blame only if the largest other one of its attribute is fine.
    """
    rows = [row for row in segments if row.name == metric.name]
    if not is_worse_overall:
        return [row for row in rows if row.verdict == "worse"]

    def is_confined(attribute: str) -> bool:
        others = [row for row in rows if row.attribute == attribute and row.verdict != "worse"]
        return bool(others) and others[0].verdict in GOOD

    return [row for row in rows if row.verdict == "worse" and is_confined(row.attribute)]


def _doubtful(segments: Sequence[SegmentRow], metric: Metric | Ratio) -> list[SegmentRow]:
    """Return the segments in which a metric is probably worse, with an open verdict."""
    rows = (row for row in segments if row.name == metric.name and row.verdict in {"open", "worse"})
    return [structs.replace(row, verdict="open") for row in rows if looks_worse(row, metric)]


def _of_segment(row: SegmentRow, days: str | None) -> Objection:
    when = f" in the {days}" if days else ""
    text = f"Worse on {plain(row.name)} for {row.attribute} {row.value}{when} ({change(row)})"
    harm = HarmRow(
        kind="segment", variation=row.variation, metric=row.name, attribute=row.attribute, value=row.value, text=text
    )
    return _object_to(harm, row, advice=" If you exclude this segment, the others keep their result.")


def _in_recent_traffic(assessment: Assessment, metric: Metric | Ratio, seen: MetricSeen) -> Iterator[Objection]:
    """Yield at most one objection, for the shortest time that shows harm; none if the whole test shows it."""
    standard = Standard(assessment.budget.recent(len(assessment.deciding) + 1))
    overall = assessment.rows.get(metric.name) or assessment.effect_row(metric, seen.overall, standard)
    if overall.verdict == "worse" or seen.coverage.problem:
        return

    rows = {days: assessment.effect_row(metric, pair, standard) for days, pair in seen.recent.items()}
    worse = [days for days, row in rows.items() if row.verdict == "worse"]
    doubtful = [days for days, row in rows.items() if _is_doubtful(row, metric)]
    if days := next(iter(worse or doubtful), None):
        text = f"Worse on {plain(metric.name)} in the traffic of the {days} ({change(rows[days])})"
        name = assessment.names.candidate
        yield _object_to(HarmRow(kind="recent", variation=name, metric=metric.name, value=days, text=text), rows[days])


def _is_doubtful(row: EffectRow, metric: Metric | Ratio) -> bool:
    """Return whether harm is shown, and only its size is not. That is no reason to pause, but none to expand either."""
    return row.verdict == "open" and looks_worse(row, metric)


def _object_to(harm: HarmRow, row: EffectRow, advice: str = "") -> Objection:
    if row.verdict == "worse":
        return Objection.of_harm(structs.replace(harm, text=f"{harm.text}."))
    return Objection(harm.kind, f"{harm.text}, probably by more than the margin.{advice}", metrics=[harm.metric])
