"""Distinguishes what a flag file fixed before the first unit from what was chosen after results could be seen."""

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter

from contracts.durations import DAY, Duration, Instant
from contracts.flags import Contract, Metric, RatioMetric
from readout.observed import metrics_by_role
from sinks.committing.contract_store import ContractRelease
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.lake.metrics import has_same_definition


def find_planned_end(
    experiment: FlagExperiment, releases: Sequence[ContractRelease], first_entry: Instant
) -> Instant | None:
    """Return the end of the test, if it was fixed before the first unit entered and has not been moved since.

    Anyone who moves the decision date or ends the test early may have seen the results, which would bias the analysis.
    A date that has moved by exactly the length of the pauses leaves the test its planned length.
    """
    contracts = _contracts_since(experiment, releases, first_entry)
    decision_time = experiment.contract.decision_time
    experiments = [contract for contract in contracts if contract.experiment]
    decision_times = {contract.decision_time for contract in experiments}
    lengths = {_length_of_test(contract, first_entry) for contract in experiments}
    if decision_time is None or 1 not in {len(decision_times), len(lengths)}:
        return None

    planned_end = _end_of_test(contracts[0], decision_time, first_entry)
    actual_end = _end_of_test(experiment.contract, decision_time, first_entry)
    if abs(actual_end - planned_end) >= DAY:  # less is tolerated, since a date begins at another time in each time zone
        return None
    return min(planned_end, actual_end) if planned_end > first_entry else None


def find_chosen_later(experiment: FlagExperiment, first_entry: Instant) -> list[str]:
    """Return the metrics that were added or redefined after the first unit entered."""
    versions_in_test = (
        version.contract
        for version in experiment.experiment_versions
        if version.used and version.used.until > first_entry
    )
    first_contract = next(versions_in_test, experiment.contract)
    original_metrics = {metric.name: metric for metric in first_contract.all_metrics}

    def is_changed(metric: Metric | RatioMetric) -> bool:
        original = original_metrics.get(metric.name)
        if isinstance(metric, RatioMetric):
            return not isinstance(original, RatioMetric) or any(map(is_changed, metric.parts))
        return not isinstance(original, Metric) or not _is_same_metric(metric, original)

    return [metric.name for metric in metrics_by_role(experiment.contract) if is_changed(metric)]


def _contracts_since(experiment: FlagExperiment, releases: Sequence[ContractRelease], time: Instant) -> list[Contract]:
    """Return the version of the experiment that was in force at a time, and all later versions.

    The list is empty if the experiment's first version was stored after that time.
    """
    by_version = {version.contract.version: version.contract for version in experiment.experiment_versions}
    own_releases = [release for release in releases if release.version in by_version]
    earlier_positions = [position for position, release in enumerate(own_releases) if release.changed_at <= time]
    if not earlier_positions:
        return []
    in_force = earlier_positions[-1]
    contracts = [by_version[release.version] for release in own_releases[in_force:]]
    return [*contracts, experiment.contract]


def _is_same_metric(metric: Metric, other: Metric) -> bool:
    """Return whether two metrics read the same values, and compare them in the same way.

    `metric` may have further names of its event, since the service may have renamed that.
    """
    if other.kinds_and_events <= metric.kinds_and_events:
        metric = replace(metric, event=other.event, further_events=other.further_events)
    method_of = attrgetter("kind", "written_aggregate", "window", "history_us", "cap")
    return method_of(metric) == method_of(other) and has_same_definition(metric, other)


def _length_of_test(contract: Contract, first_entry: Instant) -> Duration | None:
    """Return the time from the first entry to the decision date, without the pauses that begin before that date."""
    end = contract.decision_time
    return end and end - first_entry - contract.offline_time(first_entry, end)


def _end_of_test(contract: Contract, decision_time: Instant, first_entry: Instant) -> Instant:
    """Return the start of the decision date, or of the state `decision` or `cleanup` if that is earlier."""
    ends = [since for state, since in contract.states if state in {"decision", "cleanup"} and since > first_entry]
    return min([decision_time, *ends])
