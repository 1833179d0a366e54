"""The base class of the detectors that compare a metric with control. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import ClassVar, Self

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.flag_files.changes import is_shared_change
from contracts.flag_files.fields import ComparisonRule, SegmentRule
from contracts.flags import Contract, Metric, RatioMetric
from contracts.metrics.traits import NEARLY_ALL_SHARE, is_unknown_without_field
from signals.rules.detector import Detector, wait_of
from signals.rules.queries import by_variation_sql
from signals.signal import Signal
from signals.statistics.cohorts import ComparisonSample
from signals.unit_values.observations import EventArrays
from signals.unit_values.observing import observe_metric, required_columns
from signals.unit_values.query import UnitSelection, overall_sql, units_sql
from signals.unit_values.timeline import TimelineEntries, may_need_whole_window
from sinks.formats.arrays import Integers


class ControlComparisonDetector[Rule: ComparisonRule | SegmentRule](Detector[Rule]):
    """A rule with `worseBy`."""

    bound_field = "worse_by"
    reads_tables = True

    interval: ClassVar[Duration]
    """The time between two looks."""

    @property
    def metric(self) -> Metric | RatioMetric:
        return self.contract.metric(self.rule.metric)

    @property
    def longest_wait(self) -> Duration:
        return self.metric.window_us * may_need_whole_window(self.metric)

    @property
    def reads_warehouse(self) -> bool:
        return any(part.table for part in self.metric.parts)

    @property
    def columns(self) -> set[str]:
        return required_columns(self.metric)

    def without_other_tests(self, versions: Iterable[Contract], current: Contract) -> Self:
        """Return a copy that knows which versions of its flag file belong to a different test than `current`."""
        candidates = [name for name in current.allocation or current.variations if name != current.control]

        def is_same_test(version: Contract) -> bool:
            common = filter(version.variations.__contains__, candidates)
            has_same_routes = all(is_shared_change(version, current, name) for name in common)
            return has_same_routes and version.experiment_key in {None, current.experiment_key}

        flag_versions = (version for version in versions if version.flag_key == current.flag_key)
        return replace(
            self, other_tests=frozenset(version.version for version in flag_versions if not is_same_test(version))
        )

    @property
    def keeps_unit_ids(self) -> bool:
        return self.metric.unit is None

    @property
    def outcomes_key(self) -> str:
        return self.rule.metric

    def observe(self, events: pa.Table) -> EventArrays:
        return observe_metric(self.contract, self.metric, events, self.label)

    def label(self, events: pa.Table) -> Integers | int:  # noqa: ARG002
        """Return the segment of each event."""
        return 0

    def sample(self, entries: TimelineEntries, rows: Integers, at: Instant) -> ComparisonSample:
        """Return the selected entries of control and one candidate, with their values as of the time `at`."""
        exposures = entries.exposures
        is_candidate = exposures.variation[rows] != self.variation_number(self.contract.control)
        values = entries.values(rows, at)
        if isinstance(self.metric, Metric) and is_unknown_without_field(self.metric):
            has_events = values.stop > values.start
            is_usual = has_events[is_candidate].sum() >= NEARLY_ALL_SHARE * is_candidate.sum()
            if is_usual:
                values.total[~has_events] = np.nan  # control's lost or late bills must not roll the candidate back
        return ComparisonSample(exposures.time[rows], exposures.unit[rows], is_candidate, values)

    def loss(self, numbers: Mapping[str, float]) -> float:
        """Return how much worse the candidate's value is than control's."""
        difference = numbers["value"] - numbers["control"]
        return difference if self.metric.goal == "decrease" else -difference

    def query(self, signal: Signal) -> str:
        return by_variation_sql(self.harm_sql(signal)[0], f"{overall_sql(self.metric)} AS value")

    def harm_sql(self, signal: Signal) -> tuple[str, str]:
        since = signal.evidence.since
        until = signal.evidence.until
        attribute, _, value = (signal.segment or "").partition("=")
        segment = (attribute, value) if value else None
        question = UnitSelection("entries", since, until - wait_of(signal), until, segment)
        return units_sql(self.contract, self.metric, question), "-value" if self.metric.goal == "increase" else "value"
