"""Distinguishes what a flag file fixed before the first unit from what was chosen after results could be seen."""

from collections.abc import Sequence

from contracts.durations import DAY
from contracts.flags import Contract, Metric, RatioMetric
from readout.observed import metrics_by_role
from sinks.committing.contract_store import ContractRelease
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.query.metrics import has_same_definition


def find_planned_end(history: ExperimentHistory, releases: Sequence[ContractRelease], first_unit: int) -> int | None:
    """Return the end of the test in µs, if it was stored before the first unit and has not been moved.

    Anyone who moves the decision date or ends the test early may have seen the results, which would bias the analysis.
    """
    contracts = {version.contract.version: version.contract for version in history.experiment_versions}
    experiment_releases = [release for release in releases if release.version in contracts]
    before = [release for release in experiment_releases if release.changed_at <= first_unit]
    if not before:
        return None

    in_force = [
        *(contracts[release.version] for release in experiment_releases[experiment_releases.index(before[-1]) :]),
        history.contract,
    ]
    dates = {contract.decision_time for contract in in_force if contract.experiment}
    decision_time = dates.pop() if len(dates) == 1 else None
    if decision_time is None:
        return None

    planned = _end_of_test(in_force[0], decision_time, first_unit)
    actual = _end_of_test(history.contract, decision_time, first_unit)
    if abs(actual - planned) >= DAY:  # a date begins at another time in each time zone
        return None
    return min(planned, actual) if planned > first_unit else None


def find_chosen_later(history: ExperimentHistory, first_unit: int) -> list[str]:
    """Return the metrics that were added or redefined after the first unit entered."""
    versions = [
        version.contract for version in history.experiment_versions if version.used and version.used.until > first_unit
    ]
    before = {metric.name: metric for metric in (versions or [history.contract])[0].all_metrics}

    def is_new(metric: Metric | RatioMetric) -> bool:
        match metric, before.get(metric.name):
            case (Metric(), Metric() as known):
                is_alike = (metric.kind, metric.per_call, metric.window) == (known.kind, known.per_call, known.window)
                return not is_alike or not has_same_definition(metric, known)
            case (RatioMetric(), RatioMetric()):
                return any(map(is_new, metric.parts))
            case _:
                return True

    return [metric.name for metric in metrics_by_role(history.contract) if is_new(metric)]


def _end_of_test(contract: Contract, decision_time: int, first_unit: int) -> int:
    """Return the start of the decision date, or of the state `decision` or `cleanup` if that is earlier."""
    ends = [since for state, since in contract.states if state in {"decision", "cleanup"} and since > first_unit]
    return min([decision_time, *ends])
