"""Finds out whether facts are overdue, and why workers have not closed their windows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from contracts.durations import DAY, Duration, Instant
from contracts.text.formatting import duration
from pipeline.join.watermark import EXPORT_PAUSE
from pipeline.schedule.triggers import close_interval, first_due
from pipeline.telemetry.health import overdue_after
from runtime.settings import Settings
from sinks.committing.manifest import Manifest
from sinks.worker_reports import WorkerReport

_CLOSE_ALL: Final = "evidence worker --stop-at-end --close-windows"


@dataclass(frozen=True, slots=True)
class OverdueFacts:
    """Facts that should be in the lake by the clock. It describes the partition whose facts have waited longest."""

    partition: int
    since: Instant
    """When the oldest of these facts was due, at the earliest."""
    reason: str
    fix: str
    needs_attention: bool
    """Whether they are over a day late, and no events are coming in. Between scheduled runs, it takes six days."""


def waiting_partitions(reports: Sequence[WorkerReport]) -> dict[int, int]:
    """Return for each partition whose close waits for another partition the number of that other partition."""
    newest = {number: owned for report in reports for number, owned in report.owned.items()}
    return {number: owned.waits_for for number, owned in sorted(newest.items()) if owned.waits_for is not None}


def find_overdue_facts(
    settings: Settings,
    manifests: Sequence[Manifest],
    reports: Sequence[WorkerReport],
    lags: Mapping[int, int],
    now: Instant,
) -> OverdueFacts | None:
    """Return the oldest overdue facts, if any. `lags` has the number of unread records of each partition."""
    overdue = []
    for manifest in manifests:
        since = first_due(manifest, settings.allowed_lateness)
        if since is not None and now - since > _usual_delay(settings, manifest):
            overdue.append((since, manifest))
    if not overdue:
        return None

    since, manifest = min(overdue, key=lambda entry: entry[0])
    reason, fix = _explain(settings, manifest, reports, lags, now)
    is_idle = now >= (manifest.idle_from or 0)
    patience = DAY + EXPORT_PAUSE if _is_scheduled(reports, now) else DAY
    return OverdueFacts(manifest.partition, since, reason, fix, needs_attention=is_idle and now - since > patience)


def _is_scheduled(reports: Sequence[WorkerReport], now: Instant) -> bool:
    """Return whether no worker is running, although one has run. Its next run may still get an export."""
    return bool(reports) and not any(report.is_running(now) for report in reports)


def _usual_delay(settings: Settings, manifest: Manifest) -> Duration:
    """Return how long after its `final_at` a fact may be written when all is well."""
    watermark_delay = settings.out_of_orderness + settings.idle_timeout
    return watermark_delay + close_interval(settings, manifest) + overdue_after(settings.checkpoint_interval)


def _explain(
    settings: Settings, manifest: Manifest, reports: Sequence[WorkerReport], lags: Mapping[int, int], now: Instant
) -> tuple[str, str]:
    """Return why a partition's facts wait, and the fix."""
    number = manifest.partition
    owners = [report for report in reports if number in report.owned]
    usual_delay = _usual_delay(settings, manifest)

    if (other := waiting_partitions(reports).get(number)) is not None:
        reason = f"Partition {number} waits for partition {other}, which may have misplaced records of its units."
        return reason, f"see the log of the worker that reads partition {other}"
    if owners and (relay := owners[-1].relay) and now - relay.through > usual_delay:
        return f"The relay is behind in {relay.topic}, so their events may still come.", "evidence relay"

    watermark_lag = manifest.committed_at - (manifest.watermark or 0)
    if manifest.watermark and watermark_lag > usual_delay and not lags.get(number):
        reason = (
            f"Partition {number} has no recent events. That may be a paused backfill or export, so its watermark "
            f"stays {duration(watermark_lag)} behind the clock."
        )
        return reason, "wait; if no more events will come, stop the workers and run: " + _CLOSE_ALL
    if any(report.is_running(now) for report in owners):
        return f"The worker of partition {number} is catching up.", "wait, or add a worker"
    return "No worker is running.", "evidence worker"
