"""Decides when facts stand in for the events of units that made a single call.

The fact of such a unit is its entry, since nothing is left to order, pair or add up. For ten million of them, reading
events takes twice the CPU time. All other units, and all small lakes, are computed from events.
"""

from collections.abc import Sequence

from contracts.flags import Contract
from unit_metrics.population.history import History
from unit_metrics.query.metrics import Source, is_same_question


def interchangeable_versions(history: History, sources: Sequence[Source], attributes: Sequence[str]) -> list[str]:
    """Return the versions of the flag file whose facts have these metrics and attributes, for the same units."""
    events, *tables = sources
    metrics = [column.metric for column in events.columns]
    has_all_events = (
        not history.traffic.events_since and not history.traffic.unit.where(lambda name: name is None).any()
    )
    if tables or not has_all_events or any(metric.where for metric in metrics):
        return []

    has_settings = history.traffic.route.where(lambda *report: report[-1] is not None).any()
    if has_settings or history.traffic.is_evaluation.any():  # facts show neither
        return []

    def is_interchangeable(contract: Contract) -> bool:
        of_outcomes = (metric for metric in metrics if metric.reads == "outcome")
        return (
            _eligibility(contract) == _eligibility(history.contract)
            and contract.window_us == events.longest_window
            and (contract.attributes is None or set(attributes) <= set(contract.attributes))
            and all(any(is_same_question(metric, kept) for kept in contract.fact_metrics) for metric in of_outcomes)
        )

    return [version.contract.version for version in history.versions if is_interchangeable(version.contract)]


def _eligibility(contract: Contract) -> tuple[object, ...]:
    return contract.unit, contract.eligible_segment, set(contract.exclusions)
