"""Runs the commands that the documentation shows, and compares their output with it.

A block marked `console` is a session: `$` begins a command (`>` continues it), and the lines below are its output. A
line of three dots stands for any number of lines. Times, paths, sizes and durations may differ; all other words and
numbers must be equal.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from tests.support import ROOT
from tests.support.commands import EVIDENCE, PYTHONPATH, inherited
from tests.support.forked_commands import can_fork, run_forked

README: Final = (ROOT / "README.md").read_text()

_PLAIN_COMMAND: Final = re.compile(r"""evidence( +([\w=./:,%@+-]|'[^']*'|"[^"$`\\]*")+)+""")
"""A command in which a shell would only remove the quotes."""
_COMMAND_S: Final = 900

VARYING: Final = (
    (r"^\d{4}-\d\d-\d\dT[\d:.]+Z(?= (INFO|ERROR) )", "<now>"),
    (r"^(evidence\.dlq\.(failed_at|timestamp)):.*", r"\1:<now>"),
    (r"^(evidence\.dlq\.pipeline_version):.*", r"\1:<version>"),
    (r"(?<=  )\d{4}-\d\d-\d\dT[\d:.]+Z\b", "<now>"),
    (r"(?<=, version )[\w.+]+$", "<version>"),
    (r" +([\d.]+ (s|min) ago|first|last)\b", " <ago>"),
    (r"\bdemo-\d{8}-\d{6}\b", "demo-<now>"),
    (r"\b\d\d:\d\d UTC$", "<time>"),
    (
        r"^[\d.]+% of \d+ units of candidate in .* got a fallback(, against [\d.]+% in control)?",
        "<share>",
    ),  # by the hour
    (r"(?<=^More: evidence signals )[0-9a-f]{8}$", "<id>"),
    (r"\d+ Parquet files, [\d.]+ MB", "<n> Parquet files, <n> MB"),
    (r"\b\d{1,2} (January|February|March|April|May|June|July|August|September|October|November|December)\b", "<day>"),
    (r"<day> 20\d\d\b", "<day>"),  # a date of another year
    (r", \d+\.\d s$", ", <n> s"),
    (r"(?:[ \d]\d [A-Z][a-z]{2}| {6}) \d\d:\d\d:\d\d", "<time>"),
    (r"(^\d{4}-\d\d-\d\d( +([01]\.\d+|NULL))+$\n?)+", "<shares by day>"),  # they depend on the hour of the demo's run
    (r"^─+ *$", "<line>"),  # below the header of a table with a date
)
"""Patterns of text that differs from run to run, each with its placeholder."""


class Block(NamedTuple):
    """A fenced block of a page."""

    chapter: str
    language: str
    text: str


class Exchange(NamedTuple):
    """A command of a session and its output."""

    command: str
    answer: str


@dataclass
class Terminal:
    """A shell in a directory that looks like a checkout: `evidence` and `python` are this project's."""

    directory: Path
    variables: dict[str, str] = field(default_factory=dict)
    replaced: dict[str, str] = field(default_factory=dict)  # text of commands, and what to run instead

    def __post_init__(self) -> None:
        """Create the links and programs in the directory."""
        (self.directory / "examples").symlink_to(ROOT / "examples")
        self.install("evidence", shlex.join(["env", f"PYTHONPATH={PYTHONPATH}", *EVIDENCE]))
        self.install("python", sys.executable)

    def install(self, name: str, command: str) -> None:
        """Create a program `name` that runs `command` with its arguments."""
        program = self.directory / ".venv" / "bin" / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o755)

    def type(self, command: str) -> str:
        """Run the command and return its output; variables that it exports are set for later commands."""
        for shown, here in self.replaced.items():
            command = command.replace(shown, here)
        if not command.startswith("export "):
            return self._run(command)
        after = dict(line.split("=", 1) for line in self._run(f"{command}; env -0").split("\0") if "=" in line)
        self.variables |= {name: after[name] for name in re.findall(r"(\w+)=", command)}
        return ""

    def _run(self, script: str) -> str:
        path = f"{self.directory / '.venv' / 'bin'}:{os.environ['PATH']}"
        environment = inherited() | {"PATH": path} | self.variables

        arguments = shlex.split(script)[1:] if _PLAIN_COMMAND.fullmatch(script) else []
        if can_fork(arguments, self.variables):
            return run_forked(arguments, environment, _COMMAND_S, self.directory, merges_errors=True).stdout

        with subprocess.Popen(
            ["/bin/bash", "-c", script],
            cwd=self.directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=0,
        ) as shell:
            try:
                return shell.communicate()[0]
            except BaseException:  # such as the test's timeout
                os.killpg(shell.pid, signal.SIGKILL)  # also the programs that the shell started
                raise


def docs(*names: str) -> str:
    """Return the text of these pages in docs/, one after another."""
    return "\n".join((ROOT / "docs" / f"{name}.md").read_text(encoding="utf-8") for name in names)


def anchors(page: Path) -> set[str]:
    """Return the anchors of the page's headings, and those that it sets itself."""
    text = page.read_text()
    headings = [line.lower() for line in re.findall(r"^#+ (.+)$", text, re.MULTILINE)]
    explicit = re.findall(r'<a id="([\w-]+)">', text)
    return {*explicit, *(re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings)}


def blocks(chapter: str = "", language: str = "", page: str = README) -> list[Block]:
    """Return the fenced blocks of a page; of one chapter and one language if these are given."""
    assert not chapter or f"## {chapter}" in page.splitlines(), f"the page has no chapter {chapter!r}"
    found, here = [], ""
    for match in re.finditer(r"^## ([^\n]+)$|^```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        here = match[1] or here
        if match[2]:
            found.append(Block(here, match[2], match[3]))
    return [block for block in found if chapter in ("", block.chapter) and language in ("", block.language)]


def exchanges(chapter: str, page: str = README) -> Iterator[Exchange]:
    """Yield the commands in a chapter's sessions with their output."""
    for block in blocks(chapter, "console", page):
        for part in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
            lines = part.splitlines()
            last = next((n for n, line in enumerate(lines[1:], 1) if not line.startswith("> ")), len(lines))
            command = "\n".join([lines[0], *(line.removeprefix("> ") for line in lines[1:last])])
            yield Exchange(command, "\n".join(lines[last:]))


def without_variations(text: str) -> str:
    """Return the text with placeholders for what differs from run to run."""
    text = text.replace(f"{Path(sys.executable).parent}/", ".venv/bin/")
    for pattern, name in VARYING:
        text = re.sub(pattern, name, text, flags=re.MULTILINE)
    return "\n".join(line.rstrip() for line in text.strip().splitlines())


def assert_shown(shown: str, output: str) -> None:
    """Assert that a page shows this output; a line of three dots matches any lines."""
    expected, found = without_variations(shown), without_variations(output)
    lines = (r"(.*\n)*?" if line == "..." else re.escape(line) + "\n" for line in expected.splitlines())
    assert re.fullmatch("".join(lines), found + "\n") or expected == found, f"shown:\n{expected}\n\noutput:\n{found}"


def rehearse(terminal: Terminal, session: Iterable[Exchange]) -> None:
    """Run each command and compare its output."""
    for command, answer in session:
        assert_shown(answer, terminal.type(command))
