"""Runs the examples of the earlier version's manual, which its users may have copied into their scripts.

Each page starts in a copy of the session's folders, with the earlier version's examples and the lake of its demo.
"""

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.versions.differences import Results
from benchmarks.versions.installation import Installation
from benchmarks.versions.session import Session
from tests.support.pages import exchanges

_RUNS_ANYWHERE: Final = re.compile(r"(evidence|sed|cat) ")
_NEEDS_SERVICES: Final = re.compile(r"evidence (dev|serve|respond|release advance|worker(?! --stop-at-end))\b")
"""These commands run until they are stopped, or wait for a responder."""


def compare_manual(session: Session, earlier: Installation) -> Iterator[Results]:
    """Yield the results of each command that a page shows with its output."""
    session.copy_in(earlier.sources / "examples", "examples")
    with tempfile.TemporaryDirectory(prefix="versions-") as folder:
        if session.earlier.run(f"evidence demo --home {folder}/demo")["exit_code"]:
            raise SystemExit(f"the earlier version's demo fails; see why with: make --directory {earlier.sources} demo")
        session.copy_in(Path(folder, "demo"), "build/demo")
        session.copy_in(Path(folder, "demo", "lake"), "lake")

    for page in (earlier.sources / "README.md", *sorted(earlier.sources.glob("docs/*.md"))):
        examples = [*_examples(page.read_text())]
        if examples:
            with session.in_copies() as copies:
                for command in examples:
                    yield copies.run(command, page.name, subject=f"{page.name}: {' '.join(command.split()[-4:])}")


def _examples(page: str) -> Iterator[str]:
    """Yield a page's commands, each with the `export` lines that come before it."""
    exports = ""
    for command, _ in exchanges("", page):
        if command.startswith("export "):
            exports += f"{command}; "
        elif _RUNS_ANYWHERE.match(command) and not _NEEDS_SERVICES.match(command):
            yield exports + command
