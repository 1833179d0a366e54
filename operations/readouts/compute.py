"""Computes a flag's readout from the flag file that workers use. Only `evidence readout` previews a local file."""

from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from contracts.errors import EvidenceError
from operations.readouts.isolation.processes import ReadoutProcesses
from pipeline.runtime.settings import Settings
from readout.result import BaseReadout
from unit_metrics.tasks.progress import Progress, no_progress


class ComputedReadout(NamedTuple):
    """A readout, and its CPU time in µs."""

    readout: BaseReadout | None
    """None if the computation failed."""
    cpu: int


def compute_readout(
    settings: Settings,
    flag_key: str,
    *,
    experiment: str | None = None,
    now: datetime | None = None,
    progress: Progress = no_progress,
) -> BaseReadout:
    """Return the readout of a flag's current experiment, or of the named earlier experiment."""
    from readout.decide.readout import readout  # noqa: PLC0415 - of a responder, only the child process loads DuckDB
    from readout.observe.lake import observe  # noqa: PLC0415
    from unit_metrics.tasks.choice import engine_for  # noqa: PLC0415

    engine = engine_for(settings.dask_scheduler)
    now = now or datetime.now(UTC)
    return readout(observe(settings.lake, flag_key, now, experiment=experiment, open_engine=engine, progress=progress))


def compute_in_child(processes: ReadoutProcesses, settings: Settings, flag_key: str) -> ComputedReadout:
    """Compute a readout in a child process, so that it cannot delay or prevent a rollback. A failure is logged once."""
    cpu_before = processes.cpu_s
    try:
        readout = processes.run(flag_key, partial(compute_readout, settings, flag_key))
    except EvidenceError:
        readout = None
    return ComputedReadout(readout, round((processes.cpu_s - cpu_before) * 1_000_000))
