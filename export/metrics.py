"""The export's metrics for Prometheus, and its liveness."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from contracts.durations import HOUR, MINUTE, SECOND
from export.process import ExportProcess
from runtime.monitor import ProcessMonitor, PrometheusMetric, PrometheusSample

EXPORT_METRICS: Final[Mapping[str, PrometheusMetric]] = {
    "evidence_export_delay_seconds": PrometheusMetric(
        "gauge", ("part",), "By how much a round without a failure is overdue, for `events` and for `comparisons`."
    ),
    "evidence_export_complete_through_timestamp_seconds": PrometheusMetric(
        "gauge", (), "`events_once` has all records that were published before this time."
    ),
    "evidence_export_problems": PrometheusMetric(
        "gauge", (), "The flags, files and rounds whose last export has failed."
    ),
    "evidence_export_spend_today_dollars": PrometheusMetric(
        "gauge", ("model",), "The cost in `model_calls` since 00:00 UTC, for the 20 dearest models and `(other)`."
    ),
}

_MAX_POLL_PAUSE: Final = 10 * MINUTE  # requests to a bucket give up far earlier
_MAX_STALL: Final = HOUR


def monitor_of(process: ExportProcess) -> ProcessMonitor:
    return ProcessMonitor(EXPORT_METRICS, partial(_samples, process), partial(_why_not_live, process))


def _samples(process: ExportProcess) -> Iterator[PrometheusSample]:
    delays = {name: process.delay_of(lane) / SECOND for name, lane in process.lanes.items()}
    yield "evidence_export_delay_seconds", ["events"], max(delays["events"], delays["sweep"], delays["deletions"])
    yield "evidence_export_delay_seconds", ["comparisons"], max(delays["quick"], delays["slow"])
    if process.events_through:
        yield "evidence_export_complete_through_timestamp_seconds", [], process.events_through / SECOND
    yield "evidence_export_problems", [], len(process.problems)
    for model, cost in process.spend.by_model(process.clock.now()).items():
        yield "evidence_export_spend_today_dollars", [model], cost


def _why_not_live(process: ExportProcess) -> list[str]:
    """Return why a restart may help. An outage of the storage is no reason, and child processes have own limits."""
    now = process.clock.mono()
    reasons = []
    if now - process.polled_at > _MAX_POLL_PAUSE:
        reasons.append("the lake or the destination has not answered for ten minutes")
    if (progressed_at := process.events_progressed_at) is not None and now - progressed_at > _MAX_STALL:
        reasons.append("the export of events has made no progress for an hour")
    return reasons
