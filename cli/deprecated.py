"""Deprecated settings, commands and options. They are still accepted, but hidden from the help.

Programs that use them keep running. Each use prints one line on stderr that says what to use instead.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

import typer

from cli.console import JsonOption, print_result
from contracts.errors import SettingsError


@dataclass(frozen=True, slots=True)
class DeprecatedCommand:
    """A removed command, which now only prints advice."""

    advice: str
    json: str | None
    """The command's output with --json; None if calling the command is an error."""


@dataclass(frozen=True, slots=True)
class DeprecatedOption:
    """An option that is ignored, translated or refused."""

    advice: str
    is_refused: bool = False
    """Whether the option is an error, because ignoring it would change the command's effect."""
    takes_value: bool = True
    values: Mapping[str, str | None] = field(default_factory=dict)
    """The values that the option accepts; empty if it accepts any value.

    Each value maps to the name of the command's parameter that it turns on, or to None if it has no effect.
    """


_NO_BREAKER_ADVICE: Final = "rejected records do not stop a partition; `evidence dlq ls` counts them"
_FILTER_ADVICE: Final = "choose records with --at, --reason, --flag, --since and --until"

SETTINGS: Final = dict.fromkeys(
    ("EVIDENCE_BREAKER_SHARE", "EVIDENCE_BREAKER_MINIMUM", "EVIDENCE_BREAKER_IN_A_ROW"), _NO_BREAKER_ADVICE
)
COMMANDS: Final = {
    "resume": DeprecatedCommand(_NO_BREAKER_ADVICE, "[]"),
    "compact": DeprecatedCommand(
        "workers merge small files, see EVIDENCE_COMPACT_INTERVAL", '{"tables": [], "busy": []}'
    ),
    "contracts export": DeprecatedCommand("use `evidence contracts schema`", None),
    "dlq export": DeprecatedCommand('run: evidence query "SELECT * FROM refused"', '{"letters": 0, "files": 0}'),
}
OPTIONS: Final = {
    "contracts check": {
        "--fail-on": DeprecatedOption("use --strict to fail on warnings", values={"error": None, "warning": "strict"}),
        "--format": DeprecatedOption("use --json, or nothing for text", values={"text": None, "json": "as_json"}),
    },
    "demo": {"--json": DeprecatedOption("query its lake with: evidence query --json", takes_value=False)},
    "dlq ls": {"--topic": DeprecatedOption("all dead letters are counted")},
    "dlq show": {"--topic": DeprecatedOption("the record's position already names its topic")},
    "dlq replay": {
        "--anyway": DeprecatedOption(
            "only valid records are sent; fix the flag file", is_refused=True, takes_value=False
        ),
        "--max": DeprecatedOption(_FILTER_ADVICE, is_refused=True),
        "--max-replays": DeprecatedOption("only valid records are sent"),
        "--rate": DeprecatedOption("records are sent as fast as the brokers accept them"),
        "--to": DeprecatedOption("records go to the topic that they came from", is_refused=True),
        "--topic": DeprecatedOption(_FILTER_ADVICE, is_refused=True),
    },
    "traffic": {
        "--seed": DeprecatedOption("every run uses a random seed"),
        "--units": DeprecatedOption("--rate determines the number of units"),
    },
}


def drop_settings() -> None:
    """Remove deprecated settings from the environment, so that they are not rejected as unknown."""
    for name in SETTINGS.keys() & os.environ.keys():
        del os.environ[name]
        _warn(name, SETTINGS[name])


def placeholder_command(name: str) -> typer.Typer:
    """Return the placeholder of a deprecated command, which accepts any arguments."""
    deprecation = COMMANDS[name]
    app = typer.Typer(add_completion=False)

    @app.command(
        name, help=deprecation.advice, context_settings={"ignore_unknown_options": True, "allow_extra_args": True}
    )
    def run(as_json: JsonOption = False) -> None:
        if deprecation.json is None:
            raise SettingsError(f"evidence {name} is gone; {deprecation.advice}")
        _warn(f"evidence {name}", deprecation.advice)
        if as_json:
            print_result(deprecation.json)

    return app


def add_options(name: str, command: Any) -> None:  # noqa: ANN401 - typer has no public name for its type
    """Add the deprecated options of a command and its subcommands."""
    for option, deprecation in OPTIONS.get(name, {}).items():
        command.params.append(_hidden_option(option, deprecation))
    for word, subcommand in getattr(command, "commands", {}).items():
        add_options(f"{name} {word}", subcommand)


def _hidden_option(name: str, deprecation: DeprecatedOption) -> object:
    def on_use(context: typer.Context, value: str | None) -> None:
        if value is None:
            return
        if deprecation.is_refused or (deprecation.values and value not in deprecation.values):
            raise SettingsError(f"{name} is gone; {deprecation.advice}")
        _warn(name, deprecation.advice)
        if parameter := deprecation.values.get(value):
            context.default_map = {**(context.default_map or {}), parameter: True}

    option = typer.Option(name, hidden=True, expose_value=False, is_eager=True, callback=on_use)

    def with_value(_: Annotated[str | None, option] = None) -> None: ...

    def without_value(_: Annotated[bool | None, option] = None) -> None: ...

    app = typer.Typer(add_completion=False)  # typer builds options only from signatures
    app.command()(with_value if deprecation.takes_value else without_value)
    (parameter,) = typer.main.get_command(app).params
    parameter.name = f"former{name}"
    return parameter


def _warn(name: str, advice: str) -> None:
    typer.echo(f"evidence: {name} is gone; {advice}", err=True)
