"""Installation hints for optional dependencies, in the terms of the tool that installed this program."""

import json
import shlex
import sys
import tomllib
from importlib.metadata import PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Final

_NAME: Final = "evidence-pipeline"


def install_hint(extra: str) -> str:
    """Return the fix for an error message: the command that adds an extra to this installation."""
    return f"run: {shlex.join(_install_command(extra, Path(sys.prefix)))}"


def _install_command(extra: str, environment: Path) -> list[str]:
    receipt = environment / "uv-receipt.toml"
    if receipt.exists():  # uv replaces the environment, so the extras that it has must be named again
        tool = tomllib.loads(receipt.read_text(encoding="utf-8"))["tool"]["requirements"][0]
        extras = ",".join(sorted({extra, *tool.get("extras", ())}))
        return ["uv", "tool", "install", f"{_NAME}[{extras}]{_install_source()}"]

    requirement = f"{_NAME}[{extra}]"
    if environment.resolve().parent.name.startswith("archive-v"):  # uv's cache
        return ["uvx", "--from", requirement + _install_source(), "evidence", *sys.argv[1:2]]

    # These installers keep the installed version, and add only the dependencies of the extra.
    if (environment / "pipx_metadata.json").exists():
        return ["pipx", "runpip", environment.name, "install", requirement]
    if find_spec("pip") is None:
        return ["uv", "pip", "install", "--python", sys.executable, requirement]
    return [sys.executable, "-m", "pip", "install", requirement]


def _install_source() -> str:
    """Return where this program was installed from, as the end of a requirement; empty for a package index."""
    try:
        origin = json.loads(distribution(_NAME).read_text("direct_url.json") or "{}")
    except PackageNotFoundError:
        return ""
    if vcs := origin.get("vcs_info"):
        return f" @ {vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
    return f" @ {origin['url']}" if origin else ""
