"""Starts the command `evidence`.

Our top-level packages have common names. A service with its own `contracts` folder and `PYTHONPATH=.` would shadow our
package, so all of our packages are imported first. PYTHONPATH and the current folder are searched last.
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

    `ROOT` is searched first only for these packages, so that other packages installed there cannot shadow the standard
    library.
    """
    user_paths = {os.path.abspath(entry) for entry in ("", *os.environ.get("PYTHONPATH", "").split(os.pathsep))}  # noqa: PTH100 - as `site` does
    path = sorted(sys.path, key=user_paths.__contains__)
    sys.path[:] = [ROOT, *path]
    for name in PACKAGES:
        import_module(name)
    sys.path[:] = path
