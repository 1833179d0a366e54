"""The responder's metrics for Prometheus. All values are read from its parts at each scrape."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, get_args

from contracts.durations import MINUTE, Duration, Instant
from readout.release_result import ProblemCode
from responder.respond.process import ResponderProcess
from runtime.monitor import PrometheusMetric, PrometheusSample

PORT: Final = 6064
"""The default for `EVIDENCE_WEB_PORT`."""

RESPONDER_METRICS: Final[Mapping[str, PrometheusMetric]] = {
    "evidence_responder_lag_seconds": PrometheusMetric(
        "gauge", (), "Time since all signals were last read and handled."
    ),
    "evidence_responder_late_links": PrometheusMetric(
        "gauge", ("link", "flag_key"), "1 for each link that leaves a flag unguarded; without `flag_key`, all flags."
    ),
    "evidence_responder_rollback_failure_timestamp_seconds": PrometheusMetric(
        "gauge", ("flag_key",), "When the flag service last failed or rejected a rollback, or exposures continued."
    ),
    "evidence_responder_rolled_back_timestamp_seconds": PrometheusMetric(
        "gauge", ("flag_key", "variation"), "The variation's signals up to this time have a verified rollback."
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
    "evidence_responder_pending_step_seconds": PrometheusMetric(
        "gauge", ("flag_key", "step"), "Time since the approval of a release step that is not applied yet."
    ),
    "evidence_responder_release_problem": PrometheusMetric(
        "gauge", ("flag_key", "problem"), "1 while a release has this problem, otherwise 0."
    ),
}

_STUCK_AFTER: Final = 5 * MINUTE


@dataclass(frozen=True, slots=True)
class ResponderHealth:
    """Collects the responder's metrics. Its parts run in other threads, so collections are copied before iterating."""

    process: ResponderProcess
    started_at: Instant

    def samples(self) -> Iterator[PrometheusSample]:
        """Yield the name, label values and current value of each metric in `RESPONDER_METRICS`."""
        process = self.process
        yield "evidence_responder_lag_seconds", [], self._elapsed_since(process.succeeded_at) / 1e6
        problems = process.health.judge(process.clock()).problems
        for link, flag_key in dict.fromkeys((problem.link, problem.flag_key or "") for problem in problems):
            yield "evidence_responder_late_links", [link, flag_key], 1
        for flag, time in process.rollbacks.failed_at.copy().items():
            yield "evidence_responder_rollback_failure_timestamp_seconds", [flag], time / 1e6
        for labels, time in process.rollbacks.stopped_through.copy().items():
            yield "evidence_responder_rolled_back_timestamp_seconds", [*labels], time / 1e6
        for channel, seconds in process.notifier.failed_at.copy().items():
            yield "evidence_responder_notification_failure_timestamp_seconds", [str(channel)], seconds
        if process.access is not None:
            for flag, has_passed in process.access.results.copy().items():
                yield "evidence_responder_flag_access", [flag], has_passed
        failing = max(len(process.readouts.failing), int(not process.conductor.is_lake_readable))
        yield "evidence_responder_failing_readouts", [], failing
        yield from self._release_samples()

    def why_not_live(self) -> list[str]:
        """Return why the liveness probe should fail. A Kafka outage does not count, since a restart would not help."""
        silence = self._elapsed_since(min(self.process.signals.attempted_at, self.process.rollbacks.stepped_at))
        if silence > _STUCK_AFTER:
            return [f"the responder has been stuck for {silence // 1_000_000} s; restart it"]
        return []

    def has_failed_for(self, duration: Duration) -> bool:
        """Return whether the responder has not read the signals, or the traffic, for so long."""
        return self._elapsed_since(min(self.process.signals.read_at, self.process.traffic_updated_at)) >= duration

    def _release_samples(self) -> Iterator[PrometheusSample]:
        for flag in self.process.tracker.flags():
            flag_key = flag.file.flag_key
            if step := flag.step_log.pending:
                waited = self.process.clock() - step.approved_us
                yield "evidence_responder_pending_step_seconds", [flag_key, step.kind], waited / 1e6
            codes = {problem.code for problem in self.process.conductor.problems_of(flag_key)}
            for code in get_args(ProblemCode):
                yield "evidence_responder_release_problem", [flag_key, code], code in codes

    def _elapsed_since(self, time: Instant) -> Duration:
        """Return the time since a time, or since the responder started if that was later."""
        return self.process.clock() - max(time, self.started_at)
