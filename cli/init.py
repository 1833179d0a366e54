"""The command `evidence init`."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cli.console import print_result
from operations.dev.starter import Language, StarterFlag


def init(  # noqa: PLR0913 - the options of the command
    flag: Annotated[str, typer.Argument(help="The key of the flag, as in your flag service.")],
    *,
    control: Annotated[str, typer.Option(metavar="MODEL", help="The model that answers today.")],
    candidate: Annotated[str, typer.Option(metavar="MODEL", help="The model to test.")],
    unit: Annotated[str, typer.Option(metavar="NAME", help="What the flag assigns, such as conversation.")] = "user",
    language: Annotated[
        Language | None, typer.Option(help="The language of the code. Default: TypeScript if there is a package.json.")
    ] = None,
    flags: Annotated[Path, typer.Option(envvar="EVIDENCE_FLAGS", help="The folder of flag files.")] = Path("flags"),
) -> None:
    """Write a flag file that compares two models from now on, and print the code that publishes its events."""
    starter = StarterFlag(flag, control, candidate, unit)
    contract = starter.save(flags, datetime.now(UTC))
    language = language or ("typescript" if Path("package.json").exists() else "python")

    print_result(f"Wrote {contract.file}. Publish its events from your service:\n")
    print_result(starter.snippet(language))
    print_result("Then watch them arrive: evidence dev")
