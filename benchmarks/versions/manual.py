"""Runs the examples of the earlier version's manual, which its users may have copied into their scripts."""

import re
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from benchmarks.versions.differences import Results
from benchmarks.versions.installation import CHECKOUT, Installation
from benchmarks.versions.session import Session, new_session
from tests.support.pages import exchanges

_RUNS_ANYWHERE: Final = re.compile(r"(evidence|sed|cat) ")
_NEEDS_SERVICES: Final = re.compile(r"evidence (dev|serve|respond|release advance|worker(?! --stop-at-end))\b")
"""These commands run until they are stopped, or wait for a responder."""


def compare_manual(deployment: Session, earlier: Installation) -> Iterator[Results]:
    """Yield the results of each command that a page shows with its output.

    A page runs in a new folder that has only the earlier version's examples and demo. A page that needs more data runs
    again in a copy of `deployment`, whose results replace those that both versions have refused.
    """
    with tempfile.TemporaryDirectory(prefix="versions-") as folder:
        demo = Path(folder, "demo")
        if deployment.earlier.run(f"evidence demo --home {demo}")["exit_code"]:
            raise SystemExit(f"the earlier version's demo fails; see why with: make --directory {earlier.sources} demo")
        deployment.copy_in(demo / "lake", "lake")

        def run_page(session: Session, name: str, commands: Sequence[str]) -> list[Results]:
            session.copy_in(earlier.sources / "examples", "examples")
            session.copy_in(demo, "build/demo")
            return [session.run(command, name, subject=f"{name} {n}") for n, command in enumerate(commands, 1)]

        for name, commands in _examples_by_page(earlier):
            with new_session(earlier, CHECKOUT) as session:
                results = run_page(session, name, commands)
            if any(pair.is_refused for pair in results):
                with deployment.in_copies() as session:
                    again = run_page(session, name, commands)
                results = [second if first.is_refused else first for first, second in zip(results, again, strict=True)]
            yield from results


def _examples_by_page(version: Installation) -> Iterator[tuple[str, list[str]]]:
    for page in (version.sources / "README.md", *sorted(version.sources.glob("docs/*.md"))):
        if commands := [*_examples(page.read_text())]:
            yield page.name, commands


def _examples(page: str) -> Iterator[str]:
    """Yield a page's commands, each with the `export` lines that come before it."""
    exports = ""
    for command, _ in exchanges("", page):
        if command.startswith("export "):
            exports += f"{command}; "
        elif _RUNS_ANYWHERE.match(command) and not _NEEDS_SERVICES.match(command):
            yield exports + command
