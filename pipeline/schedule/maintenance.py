"""Steps that only keep the lake small and fast. When one fails, ingestion continues and the step is tried again."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from contracts.errors import EvidenceError, Fenced
from pipeline.telemetry.metrics import WorkerMetrics
from pipeline.write.staging import ClosePostponed, MaintenanceStep

log = logging.getLogger(__name__)


@contextmanager
def tolerate_failure(metrics: WorkerMetrics, step: MaintenanceStep, partition: int) -> Iterator[None]:
    """Log and count an error of a maintenance step instead of raising it, unless it ends the checkpoint."""
    try:
        yield
    except Fenced, ClosePostponed:
        raise
    except Exception as error:
        metrics.count("evidence_maintenance_failures_total", step)
        is_unforeseen = not isinstance(error, EvidenceError | FileNotFoundError)
        message = "partition %d: %s failed, trying again later: %s"
        log.exception(message, partition, step, error, exc_info=is_unforeseen)  # noqa: TRY401
