"""The command `evidence`: the list of its commands.

Each is a function or a `typer.Typer` in a module of its own, imported when the command is called: `evidence --help`
takes 0.3 s, and would take 1.4 s if it imported them all.
"""

import gc
import sys
from importlib import import_module
from importlib.metadata import version
from typing import Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from cli.console import errors, print_any_character, say
from cli.former import current_arguments
from cli.process import leaving, start_faster
from operations.memory import without_collector


class Listed(NamedTuple):
    """A command: the module and the name that it is imported from, and its line in `evidence --help`."""

    module: str
    name: str
    summary: str


COMMANDS: Final = {
    "demo": Listed("cli.demo", "demo", "Run an A/B test with planted faults on a broker of its own."),
    "import": Listed("cli.importing", "import_files", "Import past data from CSV, Parquet or JSON Lines."),
    "topics": Listed("cli.topics", "topics", "Create the topics, or check them."),
    "worker": Listed("cli.worker", "worker", "Read the topics and write facts to the lake."),
    "readout": Listed("cli.readout", "readout", "Propose what to do: expand, continue, pause or roll back."),
    "plan": Listed("cli.plan", "plan", "Say how long a test takes until it can show a change."),
    "serve": Listed("cli.serve", "serve", "Show all experiments and their readouts as web pages."),
    "signals": Listed("cli.signals.cli", "signals", "List rollback signals, or explain one."),
    "signals ack": Listed("cli.signals.cli", "acknowledge", "Acknowledge a severe issue that holds a release."),
    "respond": Listed("cli.respond", "respond", "Follow rollback signals: roll back, verify and notify."),
    "backtest": Listed("cli.signals.cli", "backtest", "Show what the rollback rules of a flag would have done."),
    "unit": Listed("cli.unit", "unit", "Show what became of one unit, and whether it counts."),
    "forget": Listed("cli.forget", "forget", "Remove units from the lake for good."),
    "query": Listed("cli.query.cli", "query", "Query the lake with SQL."),
    "export": Listed("cli.export", "export", "Keep a Delta log beside the lake's files."),
    "status": Listed("cli.status", "status", "Show how far each partition is, and what blocks it."),
    "dlq": Listed("cli.dlq.cli", "dlq_app", "List, show and replay dead letters."),
    "doctor": Listed("cli.doctor", "doctor", "Find out what is wrong with the producers."),
    "contracts": Listed("cli.contracts", "contracts_app", "Check and compare flag files, print JSON Schemas."),
    "verify": Listed("cli.verify", "verify", "Audit the lake against the topics."),
    "traffic": Listed("cli.demo", "traffic", "Publish synthetic events for all flags until stopped."),
}


def command() -> None:
    """Run the command line and end the process."""
    start_faster()
    with leaving():
        main()


def main() -> None:
    """Run the command line and exit; an error is one line on stderr that says what to do next."""
    group = _Commands(
        name="evidence",
        help="Turn exposures, outcomes and guardrails from Kafka into Parquet facts, each exactly once.",
        commands={name: TyperCommand(name, help=each.summary) for name, each in COMMANDS.items()},
        epilog="evidence --version prints the version.",
        no_args_is_help=True,
    )
    print_any_character()
    if sys.argv[1:] == ["--version"]:
        say(f"evidence {version('evidence-pipeline')}")
        sys.exit()
    with errors():
        sys.exit(group(current_arguments(sys.argv[1:]), prog_name="evidence", standalone_mode=False))


def load_command(name: str) -> Any:  # noqa: ANN401 - typer has no public name for its type
    """Import a command and return it as typer runs it."""
    with without_collector():  # it would scan what imports create again and again: 0.1 s
        found = getattr(import_module(COMMANDS[name].module), COMMANDS[name].name)
        gc.freeze()
    if not isinstance(found, typer.Typer):
        app = typer.Typer(add_completion=False)
        app.command(name)(found)
        found = app
    return typer.main.get_command(found)


class _Commands(TyperGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - see `load_command`
        if (two_words := " ".join(args[:2])) in COMMANDS:  # `signals` takes an ID, so it cannot be a group
            return two_words, load_command(two_words), args[2:]
        name, _, rest = super().resolve_command(ctx, args)
        return name, load_command(str(name)), rest


if __name__ == "__main__":
    command()
