"""Gives parameters the usual placeholders of a help text: `FLAG` and `--port N`.

Typer would show Python's types instead: `{flag}` and `--port <int range> [x>=0]`.
"""

import re
from typing import Any, Final

import typer

_PLACEHOLDERS: Final = {"str": "TEXT", "path": "PATH", "Path": "PATH", "int": "N", "float": "N", "bool": ""}
_TYPE: Final = re.compile(r"^<(?:list\[)?(.+?)(?: range|\])?>$")


def set_placeholders(command: Any) -> None:  # noqa: ANN401 - typer has no public name for its type
    """Set the placeholders of a command and its subcommands. A declared `metavar` stays."""
    context = typer.Context(command)
    for parameter in command.get_params(context):
        value_type = _TYPE.sub(r"\1", parameter.display_type(context))  # such as `int`, or the choices `cost|tokens`
        parameter.min = parameter.max = None  # only the help reads these; the range is still checked
        if parameter.param_type_name == "argument":
            _name_argument(parameter, choices="" if value_type in _PLACEHOLDERS else value_type)
        elif parameter.metavar is None:
            parameter.metavar = _PLACEHOLDERS.get(value_type, value_type)

    for subcommand in getattr(command, "commands", {}).values():
        set_placeholders(subcommand)


def _name_argument(argument: Any, choices: str) -> None:  # noqa: ANN401 - see `set_placeholders`
    """Show an argument as `FLAG`, `[FLAG]` or `FILE...`. Typer has no setting for that, so replace two methods."""
    argument.metavar = argument.metavar or argument.name.upper()
    usage = argument.metavar if argument.required else f"[{argument.metavar}]"
    if argument.nargs != 1:
        usage += "..."
    argument.get_usage_pieces = lambda _: [usage]
    argument.display_type_rich = lambda **_: choices
