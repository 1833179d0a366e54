"""Installation hints for optional dependencies."""

import sys
from importlib.util import find_spec


def remedy(extra: str) -> str:
    """Return the end of an error: the command that adds an optional part of this distribution to the installation."""
    installer = f"{sys.executable} -m pip install"
    if find_spec("pip") is None:  # uv leaves it out
        installer = f"uv pip install --python {sys.executable}"
    return f"run: {installer} 'evidence-pipeline[{extra}]'"
