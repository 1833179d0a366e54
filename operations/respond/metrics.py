"""The responder's metrics for Prometheus. All values are read from its parts at each scrape."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from contracts.durations import MINUTE
from operations.notifications.notifier import Notifier
from operations.release.readouts import ReleaseReadouts
from operations.respond.access import AccessChecks
from operations.respond.next_steps import NextStepWatcher
from operations.respond.responder import Responder
from pipeline.runtime.monitor import PrometheusMetric, PrometheusSample

PORT: Final = 6064
"""The default for `EVIDENCE_WEB_PORT`."""

RESPONDER_METRICS: Final[Mapping[str, PrometheusMetric]] = {
    "evidence_responder_lag_seconds": PrometheusMetric(
        "gauge", (), "Time since all signals were last read and handled."
    ),
    "evidence_responder_rollback_failure_timestamp_seconds": PrometheusMetric(
        "gauge", ("flag_key",), "When the flag service last failed or refused a rollback, or exposures continued."
    ),
    "evidence_responder_notification_failure_timestamp_seconds": PrometheusMetric(
        "gauge", ("channel",), "When a notification last failed, by the position of its URL; 0 after a success."
    ),
    "evidence_responder_flag_access": PrometheusMetric(
        "gauge", ("flag_key",), "1 if the last dry run of a live flag has passed, otherwise 0."
    ),
    "evidence_responder_failing_readouts": PrometheusMetric(
        "gauge", (), "Flags whose last readout has failed; at least 1 while the lake is unreadable."
    ),
}

_STUCK_AFTER: Final = 5 * MINUTE


@dataclass(frozen=True, slots=True)
class ResponderHealth:
    """Collects the responder's metrics. Its parts run in other threads, so collections are copied before iterating."""

    responder: Responder
    notifier: Notifier
    access: AccessChecks | None
    next_steps: NextStepWatcher | None
    clock: Callable[[], int]
    started_at: int
    releases: ReleaseReadouts | None = None

    def samples(self) -> Iterator[PrometheusSample]:
        """Yield the name, label values and current value of each metric in `RESPONDER_METRICS`."""
        yield "evidence_responder_lag_seconds", [], self._elapsed_since(self.responder.succeeded_at) / 1e6
        for flag, time in self.responder.failed_at.copy().items():
            yield "evidence_responder_rollback_failure_timestamp_seconds", [flag], time / 1e6
        for channel, seconds in self.notifier.failed_at.copy().items():
            yield "evidence_responder_notification_failure_timestamp_seconds", [str(channel)], seconds
        if self.access is not None:
            for flag, has_passed in self.access.results.copy().items():
                yield "evidence_responder_flag_access", [flag], has_passed
        yield "evidence_responder_failing_readouts", [], self._count_failing_readouts()

    def why_not_live(self) -> list[str]:
        """Return why the liveness probe should fail. A Kafka outage does not count, since a restart would not help."""
        silence = self._elapsed_since(self.responder.attempted_at)
        if silence > _STUCK_AFTER:
            return [f"the responder has been stuck for {silence // 1_000_000} s; restart it"]
        return []

    def _count_failing_readouts(self) -> int:
        """Return how many flags lack a readout for their notifications or their release; at least 1 without a lake."""
        flags = {flag for part in (self.next_steps, self.releases) if part for flag in part.failing}
        is_broken = self.next_steps is not None and not self.next_steps.is_working
        return max(len(flags), int(is_broken))

    def _elapsed_since(self, time: int) -> int:
        """Return the µs since a time, or since the responder started if that was later."""
        return self.clock() - max(time, self.started_at)
