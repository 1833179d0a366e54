"""`evidence demo` and `evidence traffic` on the command line."""

import math
from pathlib import Path
from typing import Annotated

import typer

from cli.console import Exit, say
from contracts.durations import parse_duration
from contracts.errors import SettingsError
from operations.demo.demo import run_demo
from operations.demo.publish import run_traffic
from operations.demo.traffic import HarmName
from pipeline.clock import Clock
from pipeline.flag_directory import flag_files
from pipeline.settings import load


def demo(
    home: Annotated[Path | None, typer.Option(help="A new directory; build/demo-… if not given.")] = None,
    events: Annotated[int, typer.Option(min=2_000, help="About how many events to publish.")] = 20_000,
) -> None:
    """Publish an A/B test with planted faults to a broker of its own, run the worker, and compare the result."""
    if run_demo(home, events=events).wrong:
        raise typer.Exit(Exit.WRONG)


def traffic(
    rate: Annotated[float, typer.Option(min=0.1, help="Events per second.")] = 50.0,
    harm: Annotated[HarmName | None, typer.Option(help="What goes wrong with all variations but control.")] = None,
    after: Annotated[str, typer.Option(metavar="DURATION", help="When the harm begins, after the first event.")] = "0s",
    since: Annotated[
        str, typer.Option(metavar="DURATION", help="How long ago the first event was; the past is published at once.")
    ] = "0s",
    seconds: Annotated[float, typer.Option(min=0, help="Stop after this time; never if not given.")] = math.inf,
) -> None:
    """Publish synthetic events for all flags until stopped: healthy experiments, unless you plant a harm."""
    settings = load()
    contracts = flag_files(settings.flags).usable()
    for contract in contracts:
        if contract.states and contract.state_at(Clock().now()) != "ab":
            why = "its A/B test does not run today, so no readout counts this traffic"
            typer.echo(f"{contract.file}: {why}; change the dates of its states", err=True)
    sent = run_traffic(
        settings, contracts, rate=rate, since_us=_span(since), seconds=seconds, harm=harm, after_us=_span(after)
    )
    say(f"{sent:,} events published")


def _span(text: str) -> int:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise SettingsError(str(error)) from None
