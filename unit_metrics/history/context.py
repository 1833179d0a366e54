"""Reads all that a readout takes from beyond its flag's own days."""

from dataclasses import dataclass, field
from typing import Self

from contracts.errors import DamagedFile
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.history.assignments import Assignments, read_assignments, sample_other_flags
from unit_metrics.history.period import end_of_history
from unit_metrics.history.unit_histories import UnitHistories
from unit_metrics.history.values import read_histories, span_of_history
from unit_metrics.kernel.spans import is_during
from unit_metrics.tasks.reader import SnapshotReader


@dataclass(frozen=True)
class UnitContext:
    """What the rest of the lake says about the units of an A/B test."""

    histories: UnitHistories = field(default_factory=dict)
    earlier_assignments: Assignments = field(default_factory=dict)
    other_assignments: Assignments = field(default_factory=dict)
    """The variations of all flags during the history, and of other flags during the test."""
    problem: str | None = None
    """Why nothing could be read. A damaged file of another flag must not stop a readout."""

    @classmethod
    def read(cls, reader: SnapshotReader, experiment: FlagExperiment) -> Self:
        contract, traffic = experiment.contract, experiment.traffic
        until = end_of_history(experiment)
        test = traffic.extent(is_during(experiment.spans_of_states(["ab"]), traffic.last))
        if until is None or test is None:
            return cls()
        try:
            histories = read_histories(reader, contract, until)
            may_adjust = any(metric.history_us and metric.name in histories for metric in contract.plain_metrics)
            earlier = read_assignments(reader, span_of_history(contract, until)) if may_adjust else {}
            return cls(histories, earlier, sample_other_flags(reader, contract.flag_key, test))
        except DamagedFile as error:
            return cls(problem=str(error))
