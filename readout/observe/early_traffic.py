"""Finds candidates that users got before the first live state."""

from collections.abc import Iterator
from typing import Final

from contracts.durations import DAY, MINUTE
from contracts.release_steps import Step
from contracts.times import to_datetime, to_microseconds
from readout.observed import EarlyTraffic
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.history.traffic import TimeSpan

_PROPAGATION: Final = 2 * MINUTE


def find_early_traffic(history: ExperimentHistory, last_step: Step | None = None) -> Iterator[EarlyTraffic]:
    """Yield each candidate that had exposures before the first live state, as when a flag was switched on early.

    `last_step` is the last step that a release plan has taken. The log explains the traffic up to that step, and the
    traffic of earlier routes. Any other traffic suggests that steps are lost, as in a lake that was rebuilt.
    """
    traffic = history.traffic
    contract = history.contract
    if not contract.control:
        return

    explained_until = to_microseconds(last_step.since) + _PROPAGATION if last_step and last_step.since else 0
    before_live = TimeSpan(explained_until, contract.live_since).intersection(history.span)
    is_early = before_live.contains(traffic.last)
    for name in contract.candidates:
        rows = is_early & traffic.is_variation(name)
        if last_step:
            rows &= ~traffic.route.where(lambda *ran, route=contract.variations[name]: bool(route.drift(*ran)))
        if extent := traffic.extent(rows):
            is_recent = bool(traffic.last.max() - extent.until < DAY)
            last_call = to_datetime(extent.until - 1)  # `until` is exclusive
            yield EarlyTraffic(name, int(traffic.calls[rows].sum()), last_call, is_recent)
