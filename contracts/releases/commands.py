"""Writes the commands of a release plan for advice, so that people can copy them."""

import shlex


def command(arguments: str, flag_key: str) -> str:
    """Return the command `evidence release ARGUMENTS FLAG`, with the flag's key quoted for a shell."""
    return flag_command(f"release {arguments}", flag_key)


def flag_command(arguments: str, flag_key: str) -> str:
    """Return the command `evidence ARGUMENTS FLAG`, with the flag's key quoted for a shell."""
    separator = " --" if flag_key.startswith("-") else ""
    return f"evidence {arguments}{separator} {shlex.quote(flag_key)}"
