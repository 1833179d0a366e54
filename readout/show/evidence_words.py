"""The texts about what past releases did to their metrics, from the readouts that their steps have kept."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from contracts.releases.summaries import ReleaseSummary
from contracts.text.formatting import count_of
from readout.format import change, format_value, interval, label, metric_label, moment
from readout.result import FullReadout, MetricRow
from readout.show import metric_words

COLUMNS: Final = ("metric", "control", "candidate", "change", "interval", "verdict")
OVERVIEW_COLUMNS: Final = ("release", "date", "candidate", "result")
NO_FIGURES: Final = "no figures"
NO_READOUT: Final = "No step of this release has kept a readout with figures."

_STAGES: Final = {"internal": "internal traffic", "canary": "the canary", "ab": "the A/B test"}


class MetricChange(NamedTuple):
    """What a release did to one metric. `tone` is the verdict that sets its colour."""

    change: str = "–"
    interval: str = ""
    tone: str = ""


class ReleaseLine(NamedTuple):
    """One release in the overview of a flag's releases."""

    release: ReleaseSummary
    readout: FullReadout | None
    date: str
    """The day of its decision, or else of its last step."""
    candidate: str
    """The candidate's name, and the parts of its route that differ from control."""
    changes: Sequence[MetricChange]
    """In the order of `ReleaseOverview.metrics`; empty without a kept readout."""


class ReleaseOverview(NamedTuple):
    """A line for each release, oldest first."""

    metrics: Sequence[str]
    """The labels of the primary and guardrail metrics of the newest kept readout."""
    lines: Sequence[ReleaseLine]


def overview(releases: Sequence[ReleaseSummary], readouts: Sequence[FullReadout | None]) -> ReleaseOverview:
    """Return the overview of some releases, given the kept readout of each."""
    newest_rows = next((readout.metrics for readout in reversed(readouts) if readout), ())
    names = [*dict.fromkeys(row.name for row in newest_rows if row.role != "other")]

    lines = []
    for release, readout in zip(releases, readouts, strict=True):
        step = release.deciding_step or release.steps[-1]
        date = f"{step.since or step.approved_at:%Y-%m-%d}"
        changes = [_metric_change(readout, release.candidate, name) for name in names] if readout else []
        lines.append(ReleaseLine(release, readout, date, _describe_candidate(release), changes))
    return ReleaseOverview([*map(label, names)], lines)


def describe_source(readout: FullReadout) -> str:
    """Return a line such as "From the A/B test with 4,310 units, as read on 6 January 14:05 UTC"."""
    units = sum(readout.units.values())
    stage = _STAGES[readout.compared_state]
    return f"From {stage} with {count_of(units, 'unit')}, as read on {moment(readout.as_of)} UTC:"


def metric_cells(readout: FullReadout, row: MetricRow) -> list[str]:
    """Return a metric's cells, in the order of `COLUMNS`."""
    values = [format_value(value, row) for value in (row.control_value, row.value)]
    return [metric_label(row), *values, change(row), interval(row), metric_words.verdict(readout, row)]


def _metric_change(readout: FullReadout, candidate: str, name: str) -> MetricChange:
    for row in readout.metrics:
        if (row.variation, row.name) == (candidate, name):
            return MetricChange(change(row), interval(row), metric_words.tone(readout, row))
    return MetricChange()


def _describe_candidate(release: ReleaseSummary) -> str:
    control_route = release.routes.get(release.control, {})
    route = release.routes.get(release.candidate, {})
    new_parts = ", ".join(value for part, value in route.items() if value != control_route.get(part))
    return f"{release.candidate} ({new_parts})" if new_parts else release.candidate
