"""The part of a task that runs on a Dask worker. Functions, inputs and results travel as pickles."""

import pickle
from collections.abc import Callable
from importlib.metadata import version
from typing import Any, Final

from distributed import get_worker

from contracts.errors import EvidenceError, FilesReplaced, SettingsError

VERSION: Final = version("evidence-pipeline")


def run_task(sender_version: str, pickled_function: bytes, task_input: object) -> object:
    """Call a function with its input, which is a pickle or a kept result. Errors name the worker.

    Each task compares the versions, because workers may join at any time. Keep the module, name and parameters of this
    function, so that workers of other versions can report the difference.
    """
    worker = f"the Dask worker {get_worker().address}"
    if sender_version != VERSION:
        raise SettingsError(f"{worker} has version {VERSION}; {install_fix(sender_version)}")

    function = pickle.loads(pickled_function)  # noqa: S301 - a Dask worker runs any code of its clients
    try:
        return function(pickle.loads(task_input) if isinstance(task_input, bytes) else task_input)  # noqa: S301
    except FilesReplaced:  # retries count equal messages
        raise
    except EvidenceError as error:
        error.args = (f"on {worker}: {error}",)
        raise


def pickle_result(function: Callable[[Any], object], task_input: object) -> bytes:
    """Return a function's result as a pickle. Dask would serialize each item of a list or a dictionary separately."""
    return pickle.dumps(function(task_input))


def install_fix(needed_version: str) -> str:
    return f"install evidence-pipeline[dask]=={needed_version} on every worker, and restart the workers"
