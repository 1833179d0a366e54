"""The page of the pipeline itself: its workers, what became of its records, and its dead letters."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from contracts.text.formatting import count_of, digits
from readout.dead_letter_result import OpenDeadLetters
from readout.format import moment, plain, shortlist
from readout.pipeline_result import PipelineOverview, RecordFlow
from readout.show.web.axes import MIN_COUNT_AXIS, BarSection, TimeAxis, TimePlot, ValueAxis
from readout.show.web.site import render
from sinks.pipeline_health import PipelineHealth

_MAX_FAULTS: Final = 5  # with a colour of their own
_OTHER_FAULTS: Final = "other faults"

_LINK_TITLES: Final = {
    "service": "Service",
    "relay": "Relay",
    "worker": "Workers",
    "rules": "Rollback rules",
    "responder": "Responder",
}


class _Fate(NamedTuple):
    """A bar in the flow of records."""

    title: str
    records: int
    note: str
    color: str


def pipeline_page(status: PipelineOverview) -> str:
    title, lead = _heading(status)
    letters = status.dead_letters
    return render(
        "pipeline.html",
        "../",
        status=status,
        title=title,
        lead=lead,
        link_titles=_LINK_TITLES,
        fates=[*_fates(status.records)] if status.records else [],
        chart=_letter_chart(letters) if letters and letters.steps else None,
    )


def _heading(status: PipelineOverview) -> tuple[str, str]:
    """Return the title and the lead: a problem that leaves flags unguarded, else the export's, else the workers."""
    if problem := status.health.problem:
        return problem.title, " ".join(problem.consequences)
    title, lead = _describe_workers(status.health)
    if troubled := [export for export in status.exports or () if export.problem]:
        is_running = all(export.is_running for export in troubled)
        return "The export needs attention" if is_running else "The export has stopped", f"{title}. {lead}"
    return title, lead


def _describe_workers(health: PipelineHealth) -> tuple[str, str]:
    if health.status == "finished":
        return "The lake is complete", "Its last worker has read all records, and closed all windows."
    if health.status == "unknown":
        return "No worker has reported", "Imported files need no worker. Workers up to version 0.7.0 do not report."
    if not all(partition.worker for partition in health.partitions):
        return "Waiting for a worker", "Some partitions have no worker. That is normal during a restart."

    workers = count_of(sum(worker.is_running for worker in health.workers), "worker")
    lead = f"{workers} for {count_of(len(health.partitions), 'partition')}."
    if waiting := [flag_key for flag_key, guard in health.flags.items() if not guard.is_active]:
        lead += f" The rollback rules of {shortlist(waiting)} are not active."
    return "The workers are up to date", lead


def _fates(flow: RecordFlow) -> Iterator[_Fate]:
    yield _Fate("In facts", flow.joined, f"{count_of(flow.facts, 'fact')} in Parquet", "better")
    yield _Fate("In open windows", flow.open, "readouts and rules count them already", "c1")
    if flow.by_unit:
        yield _Fate("Without a flag", flow.by_unit, "readouts join them by unit", "c3")
    yield _Fate("Unjoined", sum(flow.unjoined.values()), _list_counts(flow.unjoined), "c2")
    yield _Fate("Rejected", sum(flow.refused.values()), _list_counts(flow.refused), "worse")
    if flow.other:
        yield _Fate("Other offsets", sum(flow.other.values()), _list_counts(flow.other), "c0")


def _list_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{plain(reason)} {count:,}" for reason, count in counts.items())


def _letter_chart(letters: OpenDeadLetters) -> tuple[TimePlot, TimeAxis]:
    """Return stacked bars of the dead letters over time. Rare faults share a colour."""
    totals = sum((Counter(step.faults) for step in letters.steps), Counter[str]())
    frequent = [fault for fault, _ in totals.most_common(_MAX_FAULTS)]
    time = TimeAxis([step.at for step in letters.steps], letters.step, [_OTHER_FAULTS, *frequent])
    if len(totals) <= _MAX_FAULTS:
        del time.colors[_OTHER_FAULTS]

    axis = ValueAxis(0, max(MIN_COUNT_AXIS, *(sum(step.faults.values()) for step in letters.steps)))
    width = 100 / len(letters.steps)
    boxes = []
    for step in letters.steps:
        counts = {fault: step.faults.get(fault, 0) for fault in frequent}
        counts[_OTHER_FAULTS] = sum(step.faults.values()) - sum(counts.values())
        top = 100.0
        for fault in filter(counts.get, counts):
            height = 100 - axis.place(counts[fault])
            top -= height
            title = f"{moment(step.at)}: {counts[fault]:,} {fault}"
            boxes.append(BarSection(time.colors[fault], time.x(step.at), width, top, height, title))
    return TimePlot(f"Dead letters per {time.step_name}, in UTC", axis.ticks(digits), boxes=boxes), time
