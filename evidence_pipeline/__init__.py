"""The Python API of the evidence pipeline, and the entry point of the command `evidence`.

    lake = evidence_pipeline.open_lake("s3://evidence/lake")
    lake.readout("support_answer_model_route").metrics

The API is implemented in `operations/results/api.py`, and the command in `cli/main.py`. In the wheel, these packages
are inside this one: see `hatch_build.py`.
"""

from typing import TYPE_CHECKING

__all__ = ["EvidenceError", "Lake", "Readout", "command", "open_lake"]


def command() -> None:
    """Run the command line and end the process."""
    from cli import main  # noqa: PLC0415 - the API does not need it

    main.command()


if TYPE_CHECKING:
    from operations.results.api import EvidenceError, Lake, Readout, open_lake
else:

    def __getattr__(name: str) -> object:
        """Import the API on first use, so that the command starts without it."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from operations.results import api  # noqa: PLC0415

        return getattr(api, name)

    def __dir__() -> list[str]:
        return __all__
