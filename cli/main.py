"""The command `evidence`: the list of its commands.

Each is a function or a `typer.Typer` in a module of its own, imported when the command is called: `evidence --help`
takes 0.3 s, and would take 1.4 s if it imported them all.
"""

import os
import sys
from importlib import import_module
from importlib.metadata import version
from typing import Annotated, Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from cli import former
from cli.console import errors, print_any_character, say
from operations.memory import without_collector


class Listed(NamedTuple):
    """A command: the module and the name that it is imported from, and its line in `evidence --help`."""

    module: str
    name: str
    summary: str


COMMANDS: Final = {
    "demo": Listed("cli.demo", "demo", "Run a sample A/B test with injected faults on an embedded broker."),
    "import": Listed("cli.importing", "import_files", "Import past data from CSV, Parquet or JSON Lines."),
    "topics": Listed("cli.topics", "topics", "Create, check or adopt the Kafka topics."),
    "worker": Listed("cli.worker", "worker", "Read the topics and write facts to the lake."),
    "relay": Listed("cli.relay", "relay", "Publish the records of existing topics as events."),
    "readout": Listed("cli.readout", "readout", "Recommend the next step: expand, continue, pause or roll back."),
    "plan": Listed("cli.plan", "plan", "Estimate the sample size and duration of a test."),
    "serve": Listed("cli.serve", "serve", "Serve readouts, signals and runbooks as web pages."),
    "signals": Listed("cli.signals.cli", "signals", "List rollback signals, or explain one."),
    "signals ack": Listed("cli.signals.cli", "acknowledge", "Acknowledge a severe issue that holds a release."),
    "respond": Listed("cli.respond", "respond", "Follow rollback signals: roll back, verify and notify."),
    "backtest": Listed("cli.signals.cli", "backtest", "Run a flag's rollback rules on past data."),
    "unit": Listed("cli.unit", "unit", "Show one unit's records, and whether it counts."),
    "forget": Listed("cli.forget", "forget", "Permanently delete units from the lake."),
    "query": Listed("cli.query.cli", "query", "Query the lake with SQL."),
    "export": Listed("cli.export", "export", "Export a Delta log for warehouses."),
    "status": Listed("cli.status", "status", "Show consumer lag, blockers and open signals."),
    "dlq": Listed("cli.dlq.cli", "dlq_app", "List, show and replay dead letters."),
    "doctor": Listed("cli.doctor", "doctor", "Diagnose problems in the producers."),
    "contracts": Listed("cli.contracts", "contracts_app", "Check and compare flag files, print JSON Schemas."),
    "verify": Listed("cli.verify", "verify", "Audit the lake against the topics."),
    "traffic": Listed("cli.demo", "traffic", "Publish synthetic events for all flags until stopped."),
}


def main() -> None:
    """Run the command line and exit; an error is one line on stderr that says what to do next."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # nothing multiplies matrices; NumPy's threads take 0.2 s
    app = typer.Typer(cls=_Commands, add_completion=False, no_args_is_help=True)
    app.callback()(_evidence)
    print_any_character()
    with errors():
        code = typer.main.get_command(app)(prog_name="evidence", standalone_mode=False)
        sys.stdout.flush()  # so that a closed pipe is noticed here
    sys.exit(code)


command = main
"""The entry point in scripts that earlier versions installed."""


def load_command(name: str) -> Any:  # noqa: ANN401 - typer has no public name for its type
    """Import a command and return it as typer runs it."""
    if name in former.COMMANDS:
        return typer.main.get_command(former.stand_in(name))
    with without_collector():
        app = getattr(import_module(COMMANDS[name].module), COMMANDS[name].name)
    if not isinstance(app, typer.Typer):
        function = app
        app = typer.Typer(add_completion=False)
        app.command(name)(function)
    loaded = typer.main.get_command(app)
    former.add_options(name, loaded)
    return loaded


def _print_version(is_asked: bool) -> None:  # noqa: FBT001 - typer calls it
    if is_asked:
        say(f"evidence {version('evidence-pipeline')}")
        raise typer.Exit


def _evidence(
    _: Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version)] = False,
) -> None:
    """Turn exposures, outcomes and guardrails from Kafka into Parquet facts, each exactly once."""
    former.drop_settings()


class _Commands(TyperGroup):
    """Lists all commands, and imports only the one that is called."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401 - those of typer
        super().__init__(**options)
        self.commands = {name: TyperCommand(name, help=listed.summary) for name, listed in COMMANDS.items()}

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - see `load_command`
        for words in (2, 1):  # `signals` takes an ID, so it cannot be the group of `signals ack`
            name = " ".join(args[:words])
            if name in COMMANDS or name in former.COMMANDS:
                return name, load_command(name), args[words:]
        return super().resolve_command(ctx, args)  # raises the usual error


if __name__ == "__main__":
    main()
