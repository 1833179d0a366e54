"""The command `evidence readout`."""

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cli.console import JsonOption, say, write
from pipeline.settings import load


def readout(
    flag: Annotated[str, typer.Argument(help="The key of the flag.")],
    as_json: JsonOption = False,
    html: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the readout as a page.")] = None,
    save: Annotated[Path | None, typer.Option(metavar="FILE", help="Keep what the readout was computed on.")] = None,
    saved: Annotated[
        Path | None, typer.Option("--from", metavar="FILE", help="Compute it again on what --save kept.")
    ] = None,
) -> None:
    """Say whether to expand, continue, pause or roll back a variation, and on what evidence."""
    from readout.lake import observe  # noqa: PLC0415
    from readout.observed import Observed, read_saved, text_to_save  # noqa: PLC0415 - loads DuckDB
    from readout.readout import readout as computed  # noqa: PLC0415

    state = read_saved(saved, flag) if saved else None
    observed = state if isinstance(state, Observed) else observe(load().lake, flag, datetime.now(UTC), state)
    found = computed(observed)
    if save is not None:
        write(save, text_to_save(observed))
    if html is not None:
        from readout.web.page import page  # noqa: PLC0415

        write(html, page(found))
    if as_json:
        say(msgspec.json.encode(found).decode())
    else:
        from rich.console import Console  # noqa: PLC0415

        from readout.terminal import rendered  # noqa: PLC0415

        console = Console(width=None if sys.stdout.isatty() else 120)
        console.print(rendered(found, console.width))
