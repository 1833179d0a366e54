"""The traffic, metrics and incident rates in each step of a release's timeline, such as each day."""

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Final

from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime
from readout.format import round_significant
from readout.observe.live.values import provisional_values
from readout.observe.metrics.samples import MetricSampler, entered_in, estimate
from readout.observe.traffic.calls import failed_requests, fallback_requests
from readout.observed import FAILURE_RATE, FALLBACK_RATE, metrics_by_role
from readout.result import DayRow
from unit_metrics.cohorts.cohort import EQUAL_WEIGHTS, Cohort
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import RELEASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.experiments.traffic import SLOT
from unit_metrics.kernel.spans import TimeSpan

_MIN_UNITS_PER_STEP: Final = 10
"""A step with fewer units gets no value, because its noise would only stretch the chart."""

_RATES: Final[Mapping[str, ReadValues]] = {FALLBACK_RATE: fallback_requests, FAILURE_RATE: failed_requests}

_CALLS_BY_STEP: Final = """
    SELECT variation, epoch_us(event_time) // $step, count(*)
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'exposure' AND epoch_us(event_time) BETWEEN $since AND $until
    GROUP BY ALL
"""

_ValuesByStep = dict[TimeSpan, dict[str, dict[str, float]]]
"""For each step: the values by the name of a metric or rate, and by variation."""


def read_steps(population: ExperimentPopulation, steps: Sequence[TimeSpan]) -> list[DayRow]:
    """Return a row for each step, with its calls and the unweighted values of the units that entered in it.

    After the last step in which a metric has due values, the rows have its provisional values.
    """
    due: _ValuesByStep = {step: {} for step in steps}
    provisional: _ValuesByStep = {step: {} for step in steps}
    incidents: _ValuesByStep = {step: {} for step in steps}

    for candidate in population.candidates:
        for metric in metrics_by_role(population.experiment.contract):
            cohort = population.cohort(candidate, RELEASE_SCOPE, metric.unit)
            measured = measure(cohort, metric, so_far=population.is_provisional)
            _add_values(due, metric.name, _unweighted(cohort, measured.values, metric.quantile))
            if measured.pending_units:
                # This shares its inner dictionaries with `provisional`, so `_add_values` fills both.
                later_steps = {step: provisional[step] for step in _steps_after_last_value(due, metric)}
                values = provisional_values(population, metric)
                _add_values(later_steps, metric.name, _unweighted(cohort, values, metric.quantile))

        for name, rate in _RATES.items():
            sampler = _unweighted(population.cohort(candidate, RELEASE_SCOPE), rate)
            if any(sample.units_with_rows for sample in sampler.pair()):
                _add_values(incidents, name, sampler)

    calls = _count_calls(population, steps)
    return [
        DayRow(to_datetime(step.since), calls[step], due[step], incidents[step], provisional[step]) for step in steps
    ]


def _unweighted(cohort: Cohort, values: ReadValues, quantile: float | None = None) -> MetricSampler:
    return MetricSampler(cohort, values, quantile, EQUAL_WEIGHTS.of_units)


def _add_values(values_by_step: _ValuesByStep, name: str, sampler: MetricSampler) -> None:
    """Store under `name` both variations' values in each step that has enough units."""
    sums = sampler.sums([*map(entered_in, values_by_step)])
    for variation, sums_by_step in zip(sampler.cohort.names, sums, strict=True):
        for values, step_sums in zip(values_by_step.values(), sums_by_step, strict=True):
            value = estimate(step_sums, sampler.quantile)
            if value is not None and step_sums.values and step_sums.values.count >= _MIN_UNITS_PER_STEP:
                values.setdefault(name, {})[variation] = round_significant(value)


def _steps_after_last_value(values_by_step: _ValuesByStep, metric: Metric | RatioMetric) -> list[TimeSpan]:
    last_end = max((step.until for step, values in values_by_step.items() if metric.name in values), default=0)
    return [step for step in values_by_step if step.since >= last_end]


def _count_calls(population: ExperimentPopulation, steps: Sequence[TimeSpan]) -> dict[TimeSpan, dict[str, int]]:
    """Return the calls in each step, for each variation that has had any."""
    experiment = population.experiment
    traffic = experiment.traffic
    is_in_experiment = experiment.span.contains(traffic.first)
    rows_by_variation = {name: traffic.is_variation(name) & is_in_experiment for name in experiment.contract.variations}
    variations = [name for name, rows in rows_by_variation.items() if rows.any()]

    length = steps[0].length
    calls = {step: dict.fromkeys(variations, 0) for step in steps}
    if length >= SLOT:
        for step, name in product(steps, variations):
            calls[step][name] = int(traffic.calls[rows_by_variation[name] & step.contains(traffic.first)].sum())
        return calls

    # For a very short release, the time slots of `TrafficCounts` are too coarse, so count the calls again.
    parameters = {"flag_key": experiment.contract.flag_key, "step": length, **experiment.span._asdict()}
    for name, number, count in population.reader.query(_CALLS_BY_STEP, parameters):
        step = TimeSpan(number * length, (number + 1) * length)
        if name in calls.get(step, ()):
            calls[step][name] += count
    return calls
