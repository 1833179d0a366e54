"""Finds candidates that users got before the first live state."""

from collections.abc import Iterator

from contracts.durations import DAY
from contracts.times import to_datetime
from readout.observed import EarlyTraffic
from unit_metrics.population.history import History
from unit_metrics.population.traffic import Span


def find_early_traffic(history: History) -> Iterator[EarlyTraffic]:
    traffic = history.traffic
    contract = history.contract
    is_early = Span(0, contract.live_since).within(history.span).contains(traffic.last)
    for name in contract.candidates if contract.control else ():
        rows = is_early & traffic.of(name)
        if extent := traffic.extent(rows):
            is_recent = bool(traffic.last.max() - extent.until < DAY)
            yield EarlyTraffic(name, int(traffic.calls[rows].sum()), to_datetime(extent.until - 1), is_recent)
