"""The command `evidence`: the list of its commands.

Each command is a function or a `typer.Typer` in its own module, which is imported only when the command is called.
`evidence --help` takes 0.3 s, and would take 1.4 s if it imported all modules.
"""

import sys
from typing import Annotated, Any, Final, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup

from cli import former
from cli.console import errors, print_any_character, say
from cli.startup import collect_rarely, import_command, trim_libraries


class Listed(NamedTuple):
    """A command: the module and the name that it is imported from, and its line in `evidence --help`."""

    module: str
    name: str
    summary: str


_GROUPS: Final = {
    "Get started": {
        "demo": Listed("cli.demo", "demo", "Run a sample A/B test on an embedded broker."),
        "import": Listed("cli.importing", "import_files", "Import past data from CSV, Parquet or JSON Lines."),
        "traffic": Listed("cli.demo", "traffic", "Publish synthetic events for all flags until stopped."),
    },
    "Decide on a release": {
        "contracts": Listed("cli.contracts", "contracts_app", "Check and compare flag files, print JSON Schemas."),
        "gate": Listed("cli.gate", "gate", "Judge an offline evaluation before any traffic."),
        "plan": Listed("cli.plan", "plan", "Estimate the sample size and duration of a test."),
        "readout": Listed("cli.readout", "readout", "Say whether to expand, continue, pause or roll back."),
        "serve": Listed("cli.serve", "serve", "Serve readouts, signals and runbooks as web pages."),
        "backtest": Listed("cli.signals.cli", "backtest", "Run a flag's rollback rules on past data."),
    },
    "Analyse": {
        "query": Listed("cli.query.cli", "query", "Query the lake with SQL."),
        "unit": Listed("cli.unit", "unit", "Show one unit's records, and whether it counts."),
        "export": Listed("cli.export", "export", "Export results as Parquet, or a Delta log."),
    },
    "Run the pipeline": {
        "topics": Listed("cli.topics", "topics", "Create, check or adopt the Kafka topics."),
        "worker": Listed("cli.worker", "worker", "Read the topics and write facts to the lake."),
        "relay": Listed("cli.relay", "relay", "Publish the records of existing topics as events."),
        "doctor": Listed("cli.doctor", "doctor", "Diagnose problems in the producers."),
        "verify": Listed("cli.verify", "verify", "Audit the lake against the topics."),
        "forget": Listed("cli.forget", "forget", "Permanently delete units from the lake."),
    },
    "On call": {
        "status": Listed("cli.status", "status", "Show consumer lag, blockers and open signals."),
        "signals": Listed("cli.signals.cli", "signals", "List rollback signals, or explain one."),
        "signals ack": Listed("cli.signals.cli", "acknowledge", "Acknowledge a severe issue that holds a release."),
        "respond": Listed("cli.respond", "respond", "Follow rollback signals: roll back, verify and notify."),
        "dlq": Listed("cli.dlq.cli", "dlq_app", "List, show and replay dead letters."),
    },
}
COMMANDS: Final = {name: entry for group in _GROUPS.values() for name, entry in group.items()}


def command() -> None:
    """Run the command line in a process of its own."""
    trim_libraries()
    collect_rarely()
    main()


def main() -> None:
    """Run the command line and exit; an error is one line on stderr that says what to do next."""
    app = typer.Typer(cls=_LazyCommandGroup, add_completion=False, no_args_is_help=True)
    app.callback()(_evidence)
    print_any_character()
    with errors():
        code = typer.main.get_command(app)(prog_name="evidence", standalone_mode=False)
        sys.stdout.flush()  # so that a closed pipe is noticed here
    sys.exit(code)


def load_command(name: str) -> Any:  # noqa: ANN401 - typer has no public name for its type
    """Import a command and return it as typer runs it."""
    if name in former.COMMANDS:
        return typer.main.get_command(former.stand_in(name))
    app = getattr(import_command(COMMANDS[name].module), COMMANDS[name].name)
    if not isinstance(app, typer.Typer):
        function = app
        app = typer.Typer(add_completion=False)
        app.command(name)(function)
    loaded = typer.main.get_command(app)
    former.add_options(name, loaded)
    return loaded


def _print_version(is_asked: bool) -> None:  # noqa: FBT001 - typer calls it
    if is_asked:
        from importlib.metadata import version  # noqa: PLC0415 - takes 20 ms

        say(f"evidence {version('evidence-pipeline')}")
        raise typer.Exit


def _evidence(
    _: Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version)] = False,
) -> None:
    """A/B tests and canary releases for AI features, from Kafka to a release decision."""
    former.drop_settings()


def _hide_type_of_switches(command: Any, ctx: typer.Context) -> None:  # noqa: ANN401 - see `load_command`
    """Keep the help from showing `<bool>` beside options that take no value."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_type_of_switches(subcommand, ctx)


class _LazyCommandGroup(TyperGroup):
    """Lists all commands, and imports only the one that is called."""

    def __init__(self, **options: Any) -> None:  # noqa: ANN401 - those of typer
        super().__init__(**options)
        self.commands = {
            name: TyperCommand(name, help=entry.summary, rich_help_panel=title)
            for title, group in _GROUPS.items()
            for name, entry in group.items()
        }

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401 - see `load_command`
        _hide_type_of_switches(self, ctx)
        super().format_help(ctx, formatter)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:  # noqa: ANN401 - see `load_command`
        for words in (2, 1):  # `signals` takes an ID, so it cannot be the group of `signals ack`
            name = " ".join(args[:words])
            if name in COMMANDS or name in former.COMMANDS:
                command = load_command(name)
                _hide_type_of_switches(command, ctx)
                return name, command, args[words:]
        return super().resolve_command(ctx, args)  # raises the usual error


if __name__ == "__main__":
    command()
