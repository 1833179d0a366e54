"""The command `evidence`: the list of its commands.

Each command is a function or a `typer.Typer` in its own module, which is imported only when the command is called.
`evidence --help` takes 0.3 s, and would take 1.4 s if it imported all modules.
"""

import gc
import sys
from typing import Annotated, Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from cli.console import check_arguments, exit_on_error, print_result, use_utf8
from cli.placeholders import set_placeholders
from cli.startup import import_command, keep_heap_small
from operations.libraries import trim_libraries


class CommandEntry(NamedTuple):
    """A command: its module, relative to `cli`, its name in that module, and its line in `evidence --help`."""

    module: str
    name: str
    summary: str


COMMAND_GROUPS: Final = {
    "Get started": {
        "init": CommandEntry(".init", "init", "Write a first flag file, and print the code that publishes its events."),
        "dev": CommandEntry(".dev", "dev", "Run the whole pipeline on this machine, with temporary data."),
        "demo": CommandEntry(".demo", "demo", "Run a sample A/B test on an embedded broker."),
        "import": CommandEntry(".importing", "import_files", "Import past data from CSV, Parquet or JSON Lines."),
        "traffic": CommandEntry(".demo", "traffic", "Publish synthetic events for all flags until stopped."),
    },
    "Decide on a release": {
        "contracts": CommandEntry(".contracts", "contracts_app", "Check and compare flag files, print JSON Schemas."),
        "gate": CommandEntry(".gate", "gate", "Judge an offline evaluation before any traffic."),
        "plan": CommandEntry(".plan", "plan", "Estimate the sample size and duration of a test."),
        "readout": CommandEntry(".readout", "readout", "Say whether to expand, continue, pause or roll back."),
        "release": CommandEntry(".release.cli", "release_app", "Take the steps of a release plan, or show them."),
        "serve": CommandEntry(".serve", "serve", "Serve readouts, signals and runbooks as web pages."),
        "backtest": CommandEntry(".signals.cli", "backtest", "Run a flag's rollback rules on past data."),
    },
    "Analyse": {
        "query": CommandEntry(".query.cli", "query", "Query the lake with SQL."),
        "unit": CommandEntry(".unit", "unit", "Show one unit's records, and whether it counts."),
        "export": CommandEntry(".export", "export", "Export tables for analysts, as Parquet or Delta."),
    },
    "Run the pipeline": {
        "topics": CommandEntry(".topics", "topics", "Create, check or adopt the Kafka topics."),
        "worker": CommandEntry(".worker", "worker", "Read the topics and write facts to the lake."),
        "relay": CommandEntry(".relay", "relay", "Publish the records of existing topics as events."),
        "doctor": CommandEntry(".doctor", "doctor", "Diagnose problems in the producers."),
        "verify": CommandEntry(".verify", "verify", "Audit the lake against the topics."),
        "forget": CommandEntry(".forget", "forget", "Permanently delete units from the lake."),
    },
    "On call": {
        "status": CommandEntry(".status", "status", "Show consumer lag, blockers and open signals."),
        "signals": CommandEntry(".signals.cli", "signals", "List incidents and their signals, or explain one."),
        "signals ack": CommandEntry(".signals.cli", "acknowledge", "Acknowledge a severe issue, or answer a question."),
        "respond": CommandEntry(".respond", "respond", "Follow rollback signals: roll back, verify and notify."),
        "dlq": CommandEntry(".dlq.cli", "dlq_app", "List, show and replay dead letters."),
        "correct": CommandEntry(".correct", "correct", "Repair wrong numbers in outcomes that were accepted."),
    },
}
COMMANDS: Final = {name: entry for group in COMMAND_GROUPS.values() for name, entry in group.items()}


def command() -> None:
    """Run the command line in a process of its own."""
    trim_libraries()
    gc.set_threshold(50_000)  # not 700, since most objects belong to lazily imported modules
    if sys.argv[1:2] == ["worker"] or sys.argv[1:3] == ["export", "tables"]:
        keep_heap_small()
    main()


def main() -> None:
    """Run the command line and exit; an error is one line on stderr that says what to do next."""
    app = typer.Typer(cls=_LazyCommandGroup, add_completion=False, no_args_is_help=True)
    app.callback()(_evidence)
    use_utf8()
    with exit_on_error():
        check_arguments()
        code = typer.main.get_command(app)(prog_name="evidence", standalone_mode=False)
        sys.stdout.flush()  # so that a closed pipe is noticed here
    sys.exit(code)


def load_command(name: str) -> Any:  # noqa: ANN401 - typer has no public name for its type
    """Import a command and return it as typer runs it."""
    app = getattr(import_command(COMMANDS[name].module), COMMANDS[name].name)
    if not isinstance(app, typer.Typer):
        function = app
        app = typer.Typer(add_completion=False)
        app.command(name)(function)
    loaded = typer.main.get_command(app)
    set_placeholders(loaded)
    return loaded


def _print_version(is_asked: bool) -> None:  # noqa: FBT001 - typer calls it
    if is_asked:
        from importlib.metadata import version  # noqa: PLC0415 - takes 20 ms

        print_result(f"evidence {version('evidence-pipeline')}")
        raise typer.Exit


def _evidence(
    _: Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version)] = False,
) -> None:
    """A streaming pipeline from Kafka to Parquet, for A/B tests and canary releases of AI features."""  # noqa: D401 - help


class _LazyCommandGroup(TyperGroup):
    """Lists all commands, and imports only the one that is called."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401 - the options of TyperGroup
        super().__init__(**options)
        self.commands = {
            name: TyperCommand(name, help=entry.summary, rich_help_panel=title)
            for title, group in COMMAND_GROUPS.items()
            for name, entry in group.items()
        }

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401 - see `load_command`
        set_placeholders(self)
        super().format_help(ctx, formatter)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - see `load_command`
        # Try two-word names first. `ack` cannot be an ordinary subcommand, because `signals` would read it as a signal
        # ID.
        for words in (2, 1):
            name = " ".join(args[:words])
            if name in COMMANDS:
                return name, load_command(name), args[words:]
        return super().resolve_command(ctx, args)  # raises the usual error


if __name__ == "__main__":
    command()
