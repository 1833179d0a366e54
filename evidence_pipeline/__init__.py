"""The Python API of the evidence pipeline, and the entry point of the command `evidence`.

    lake = evidence_pipeline.open_lake("s3://evidence/lake")
    lake.readout("support_answer_model_route").metrics

The API is implemented in `operations/results/api.py`, and the command starts in `launcher.py`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from evidence_pipeline.launcher import command

__all__ = ["EvidenceError", "Lake", "Readout", "command", "open_lake"]

if TYPE_CHECKING:
    from operations.results.api import EvidenceError, Lake, Readout, open_lake
else:

    def __getattr__(name: str) -> object:
        """Import the API on first use, so that the command starts without it."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("evidence_pipeline.private.operations.results.api"), name)

    def __dir__() -> list[str]:
        return __all__
