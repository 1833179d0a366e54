"""Reports of workers, for tests."""

from contracts.durations import MINUTE
from sinks.worker_reports import OwnedPartitionReport, WorkerReport


def worker_report(now, *, delay=0, owns=(0, 1), lag=0, problem="", **changes):
    """Return the report of a worker with default settings. The partitions that it owns are `delay` µs behind."""
    fields = {"id": "a", "host": "worker-0", "version": "1", "status": "running", "checkpoint_interval": MINUTE}
    return WorkerReport(
        seen_at=now,
        complete_through={0: 1, 1: 1} | dict.fromkeys(owns, now - delay),
        owned=dict.fromkeys(owns, OwnedPartitionReport(lag, problem)),
        **fields | changes,
    )
