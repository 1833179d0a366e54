"""Computes a flag's readout from the flag file that workers use. Only `evidence readout` previews a local file."""

# ruff: noqa: PLC0415 - of a responder, only the child processes load DuckDB

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

import msgspec

from contracts.durations import Duration
from contracts.errors import EvidenceError
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from readout.result import BaseReadout
from runtime.settings import Settings
from unit_metrics.tasks.choice import engine_for
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress


class ComputedReadout(NamedTuple):
    """A readout, and its CPU time."""

    readout: BaseReadout | None
    """None if the computation failed."""
    cpu: Duration
    observed: bytes = b""
    """For a new comparison: the content of a `StoredComparison`."""


def recent_readout(  # noqa: PLR0913 - options
    settings: Settings,
    flag_key: str,
    now: datetime,
    *,
    experiment: str | None = None,
    may_be_outdated: bool = False,
    progress: Progress = no_progress,
) -> BaseReadout:
    """Return the readout from the flag's stored comparison if that can be used, and else from all records."""
    stored = stored_readout(settings, flag_key, now, experiment=experiment, may_be_outdated=may_be_outdated)
    return stored or compute_readout(settings, flag_key, now, experiment=experiment, progress=progress)


def compute_readout(
    settings: Settings, flag_key: str, now: datetime, *, experiment: str | None = None, progress: Progress = no_progress
) -> BaseReadout:
    """Return the readout of all records of a flag's current experiment, or of the named earlier experiment."""
    from readout.decide.readout import readout
    from readout.observe.lake import observe

    engine = choose_engine(settings, flag_key, experiment)
    is_current = experiment is None  # an earlier experiment rarely changes
    return readout(
        observe(
            settings.lake,
            flag_key,
            now,
            experiment=experiment,
            open_engine=engine,
            progress=progress,
            is_repeated=is_current,
        )
    )


def stored_readout(
    settings: Settings, flag_key: str, now: datetime, *, experiment: str | None = None, may_be_outdated: bool = False
) -> BaseReadout | None:
    """Return the readout of the comparison that `find_comparison` finds, with the flag's present."""
    from operations.readout_jobs.reuse import find_comparison
    from readout.decide.readout import readout
    from readout.observe.refresh import refresh_present

    comparison = find_comparison(settings.lake, flag_key, now, "show" if may_be_outdated else "decide", experiment)
    return readout(refresh_present(settings.lake, comparison, now)) if comparison else None


def compute_to_store(settings: Settings, flag_key: str, now: datetime) -> tuple[BaseReadout, bytes]:
    """Return the readout of all records, and the content of its `StoredComparison`."""
    from readout.decide.readout import readout
    from readout.observe.lake import observe_comparison

    comparison = observe_comparison(settings.lake, flag_key, now, choose_engine(settings, flag_key))
    return readout(comparison.release), msgspec.msgpack.encode(comparison)


def compute_in_child(processes: ReadoutProcesses, settings: Settings, flag_key: str) -> ComputedReadout:
    """Call `compute_to_store` in a child process, so that it cannot delay or prevent a rollback."""
    answer, cpu = _run_in_child(processes, flag_key, partial(compute_to_store, settings, flag_key, datetime.now(UTC)))
    result, observed = answer or (None, b"")
    return ComputedReadout(result, cpu, observed)


def refresh_in_child(processes: ReadoutProcesses, settings: Settings, flag_key: str) -> ComputedReadout:
    """Call `stored_readout` in a child process."""
    refresh = partial(stored_readout, settings, flag_key, datetime.now(UTC), may_be_outdated=True)
    return ComputedReadout(*_run_in_child(processes, flag_key, refresh))


def choose_engine(settings: Settings, flag_key: str, experiment: str | None = None) -> OpenEngine:
    """Keep a small flag in this process, since on a Dask cluster it would wait for the tasks of large flags."""
    from operations.readout_jobs.reuse import is_quick

    if settings.dask_scheduler and experiment is None and is_quick(settings.lake, flag_key):
        return LocalEngine
    return engine_for(settings.dask_scheduler)


def _run_in_child[T](
    processes: ReadoutProcesses, flag_key: str, function: Callable[[], T]
) -> tuple[T | None, Duration]:
    """Return a function's result and its CPU time. A failure is logged once, and gives None."""
    cpu_before = processes.cpu_s
    try:
        answer = processes.run(flag_key, function)
    except EvidenceError:
        answer = None
    return answer, round((processes.cpu_s - cpu_before) * 1_000_000)
