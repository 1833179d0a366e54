"""Starts the command `evidence`.

The packages beside this one have common names. A service with a folder `contracts` of its own and `PYTHONPATH=.` would
hide ours, so they are imported from here before anything else. PYTHONPATH and the current folder are searched last.
"""

import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Final

ROOT: Final = str(Path(__file__).parents[1])
PACKAGES: Final = ("cli", "contracts", "operations", "pipeline", "readout", "signals", "sinks", "unit_metrics")


def command() -> None:
    """Run the command line and end the process."""
    _import_packages()
    from cli import main  # noqa: PLC0415 - another `cli` may be first until here

    main.command()


def _import_packages() -> None:
    """Import the packages from `ROOT`, and move PYTHONPATH and the current folder to the end of `sys.path`.

    That directory is searched first for these packages alone: what else is installed here must not replace the standard
    library.
    """
    foreign = {os.path.abspath(entry) for entry in ("", *os.environ.get("PYTHONPATH", "").split(os.pathsep))}  # noqa: PTH100 - as `site` does
    path = sorted(sys.path, key=foreign.__contains__)
    sys.path[:] = [ROOT, *path]
    for name in PACKAGES:
        import_module(name)
    sys.path[:] = path
