"""`evidence demo` and `evidence traffic` on the command line."""

import math
from pathlib import Path
from typing import Annotated

import typer

from cli.console import ExitCode, parse_duration_option, print_result
from contracts.errors import SettingsError
from contracts.text.formatting import count_of
from operations.demo.demo import run_demo
from operations.demo.publish import flags_with_real_events, run_traffic
from operations.demo.traffic import HarmName
from pipeline.flag_files.directory import read_flag_files
from runtime.clock import Clock
from runtime.settings import load


def demo(
    home: Annotated[Path | None, typer.Option(help="A new directory for the results; default: build/demo-….")] = None,
    events: Annotated[int, typer.Option(min=2_000, help="Approximate number of events to publish.")] = 20_000,
) -> None:
    """Publish a release with injected faults to an embedded broker, run the worker, and check the result."""
    if run_demo(home, events=events).differences:
        raise typer.Exit(ExitCode.WRONG)


def traffic(
    rate: Annotated[float, typer.Option(min=0.1, help="Events per second.")] = 50.0,
    harm: Annotated[HarmName | None, typer.Option(help="Harm to inject into all variations except control.")] = None,
    after: Annotated[str, typer.Option(metavar="DURATION", help="Delay between the first event and the harm.")] = "0s",
    since: Annotated[
        str, typer.Option(metavar="DURATION", help="Start this long ago; past events are published at once.")
    ] = "0s",
    seconds: Annotated[float, typer.Option(min=0, show_default=False, help="Stop after this many seconds.")] = math.inf,
) -> None:
    """Publish synthetic events for all flags until stopped. Experiments are healthy unless you pass --harm.

    Their unit IDs begin with synthetic_. A flag that has real events gets none.
    """
    settings = load()
    since_us = parse_duration_option("--since", since, may_be_zero=True)
    after_us = parse_duration_option("--after", after, may_be_zero=True)
    book = read_flag_files(settings.flags).usable_contracts()
    real_flags = flags_with_real_events(settings, book)
    contracts = [contract for contract in book if contract.flag_key not in real_flags]
    if real_flags:
        problem = (
            f"no synthetic events for {', '.join(sorted(real_flags))}, since they would count beside real events; "
            "copy the flag file with another key, or use other topics and another lake"
        )
        if not contracts:
            raise SettingsError(problem)
        typer.echo(f"evidence: {problem}", err=True)

    for contract in contracts:
        if contract.states and contract.state_at(Clock().now()) != "ab":
            problem = "its A/B test does not run today, so no readout counts this traffic"
            typer.echo(f"{contract.file}: {problem}; change the dates of its states", err=True)
    sent = run_traffic(settings, contracts, rate=rate, since_us=since_us, seconds=seconds, harm=harm, after_us=after_us)
    print_result(f"{count_of(sent, 'event')} published")
