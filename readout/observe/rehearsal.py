"""Measures control's traffic before a test as if it were the test, so that `evidence plan` can size the real one."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from contracts.durations import DAY, Duration, Instant
from contracts.flags import Contract
from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.plan import PlanningInputs, ValuesPerUnit, has_events
from readout.observe.metrics.arrivals import ARRIVAL_RATE_WINDOW, units_per_day
from readout.observe.metrics.samples import MetricSampler
from readout.observe.metrics.usage import usage_of
from readout.observed import MetricSample
from sinks.time_selection import TimeSelection
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.history.context import UnitContext
from unit_metrics.history.values import read_histories
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.tasks.engine import OpenEngine
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment


def length_of_rehearsal(contract: Contract) -> Duration:
    """Return the longest time that stands in for the test. The units' history precedes it."""
    return ARRIVAL_RATE_WINDOW + contract.window.minimum


def rehearse(lake: str | Path, contract: Contract, open_engine: OpenEngine) -> PlanningInputs | None:
    """Return the figures of control's latest calls under a flag file's metrics; None if it has had no calls."""

    def read(reader: SnapshotReader, experiment: FlagExperiment) -> PlanningInputs | None:
        length = length_of_rehearsal(contract)
        recent = TimeSpan(reader.flag.snapshot.time_limits[1] - length - contract.history_us, ALL_TIME.until)
        with reader.reopen(TimeSelection([recent])) as days:
            experiment = FlagExperiment.read(days, experiment.calendar, experiment.contract, recent)
            calls = experiment.traffic.extent(experiment.traffic.is_variation(contract.control or ""))
            if calls is None:
                return None
            # Keep about the first half as the units' history. Windows that no unit could finish are ignored.
            windows = (metric.window.minimum for metric in contract.plain_metrics)
            window = max((window for window in windows if window + DAY < calls.length), default=calls.length)
            for_history = max(calls.length - window - DAY, 0) // 2
            start = max(calls.until - length, calls.since + for_history)
            return _measure_control(days, _as_test(experiment, start), TimeSpan(start, calls.until))

    return read_experiment(lake, contract.flag_key, read, newer=contract, open_engine=open_engine)


def _as_test(experiment: FlagExperiment, start: Instant) -> FlagExperiment:
    """Return an A/B test that began at a time, whichever experiment its calls were read under."""
    key = experiment.contract.experiment_key
    versions = [
        version._replace(contract=replace(version.contract, experiment_key=key)) for version in experiment.versions
    ]
    return replace(experiment, versions=versions, contract=replace(experiment.contract, states=(("ab", start),)))


def _measure_control(reader: SnapshotReader, experiment: FlagExperiment, test: TimeSpan) -> PlanningInputs:
    contract = experiment.contract
    control = contract.control or ""
    histories = read_histories(reader, contract, test.since)
    population = ExperimentPopulation(
        reader, experiment, "ab", control, is_phase_only=True, context=UnitContext(histories)
    )

    def cohort_of(unit: str | None) -> Cohort:
        """Return control against itself."""
        units = population.entries(0, unit).units(control, PHASE_SCOPE)
        names = ControlAndCandidate(control, control)
        return Cohort(experiment, population.horizon, names, ControlAndCandidate(units, units))

    cohorts = {unit: cohort_of(unit) for unit in {None, *(metric.unit for metric in contract.all_metrics)}}
    samples: dict[str, MetricSample] = {}
    for metric in contract.all_metrics:
        cohort = cohorts[metric.unit]
        uses_history = any(part.history_us for part in metric.parts)
        sampler = MetricSampler(cohort, measure(cohort, metric).values, metric.quantile, uses_history=uses_history)
        samples[metric.name] = sampler.pair().control

    units = cohorts[None].units.control
    calls = experiment.traffic.calls * test.contains(experiment.traffic.last)
    share_of_traffic = int(calls[experiment.traffic.is_variation(control)].sum()) / max(int(calls.sum()), 1)
    return PlanningInputs(
        summaries={name: sample.adjusted for name, sample in samples.items() if sample.adjusted and has_events(sample)},
        units={},
        units_a_day=units_per_day(units, test) / (share_of_traffic or 1) or None,
        yields=_yields(contract, samples, cohorts),
        usage={metric.name: usage_of(cohorts[metric.unit], metric) for metric in contract.all_metrics},
        with_history=[name for name, sample in samples.items() if sample.adjustment],
        rehearsed_days=test.length / DAY,
    )


def _yields(
    contract: Contract, samples: Mapping[str, MetricSample], cohorts: Mapping[str | None, Cohort]
) -> dict[str, ValuesPerUnit]:
    assigned = max(len(cohorts[None].units.control), 1)
    per_unit = {
        metric.name: samples[metric.name].value_share * len(cohorts[metric.unit].units.control) / assigned
        for metric in contract.all_metrics
    }
    return {name: ValuesPerUnit(values, values) for name, values in per_unit.items()}
