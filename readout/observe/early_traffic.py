"""Finds candidates that users got before the first live state."""

from collections.abc import Iterator

from contracts.durations import DAY
from contracts.times import to_datetime
from readout.observed import EarlyTraffic
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.traffic import TimeSpan


def find_early_traffic(history: ExperimentHistory) -> Iterator[EarlyTraffic]:
    """Yield each candidate that had exposures before the first live state, as when a flag was switched on early."""
    traffic = history.traffic
    contract = history.contract
    if not contract.control:
        return

    before_live = TimeSpan(0, contract.live_since).intersection(history.span)
    is_early = before_live.contains(traffic.last)
    for name in contract.candidates:
        rows = is_early & traffic.is_variation(name)
        if extent := traffic.extent(rows):
            is_recent = bool(traffic.last.max() - extent.until < DAY)
            last_call = to_datetime(extent.until - 1)  # `until` is exclusive
            yield EarlyTraffic(name, int(traffic.calls[rows].sum()), last_call, is_recent)
