"""The texts about what past releases did to their metrics, from the readouts that their steps have kept."""

from typing import Final

from readout.format import change, format_value, interval, label, moment
from readout.result import FullReadout, MetricRow
from readout.show import metric_words

COLUMNS: Final = ("metric", "control", "candidate", "change", "interval", "verdict")
NO_READOUT: Final = "No step of this release has kept a readout with figures."

_STAGES: Final = {"internal": "internal traffic", "canary": "the canary", "ab": "the A/B test"}


def describe_source(readout: FullReadout) -> str:
    """Return a line such as "From the A/B test with 4,310 units, as read on 6 January 14:05 UTC"."""
    units = sum(readout.units.values())
    return f"From {_STAGES[readout.compared_state]} with {units:,} units, as read on {moment(readout.as_of)} UTC:"


def metric_cells(readout: FullReadout, row: MetricRow) -> list[str]:
    """Return a metric's cells, in the order of `COLUMNS`."""
    values = [format_value(value, row) for value in (row.control_value, row.value)]
    return [label(row.name), *values, change(row), interval(row), metric_words.verdict(readout, row)]
