"""Chooses where the tasks of a read run."""

from functools import partial
from importlib.util import find_spec

from contracts.errors import SettingsError
from sinks.extras import install_hint
from unit_metrics.tasks.engine import LocalEngine, OpenEngine


def engine_for(dask_scheduler: str | None) -> OpenEngine:
    """Return the engine for the setting EVIDENCE_DASK_SCHEDULER: that cluster, or this process if it is None.

    Connects to nothing yet. The result can be pickled, and shared by threads. Raises SettingsError if Dask is missing.
    """
    if dask_scheduler is None:
        return LocalEngine
    if find_spec("distributed") is None:
        raise SettingsError(f"support for Dask clusters is not installed; {install_hint('dask')}")
    from unit_metrics.tasks.dask.engine import DaskEngine  # noqa: PLC0415 - an extra

    return partial(DaskEngine, dask_scheduler)
