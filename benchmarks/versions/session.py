"""Types the same commands for two versions at the same time. Each version has its own folder and broker."""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from benchmarks.versions.differences import Results
from benchmarks.versions.installation import Installation
from contracts.wire.columns import KINDS
from operations.demo.broker import embedded_broker
from operations.publishing import SyntheticMessage, publish
from runtime.settings import PREFIX

_TIMEOUT_S: Final = 600
_LOCAL_ADDRESS: Final = re.compile(r"(localhost|127\.0\.0\.1):\d+")
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|\+00:00)")
_AGE: Final = re.compile(r"\b[\d.]+ (s|min|seconds?|minutes?) ago\b")
_VARYING_FIELDS: Final = frozenset({"lake_id", "workers", "state_bytes"})
"""These have random IDs, or a size that depends on such IDs."""


@dataclass(frozen=True, slots=True)
class Shell:
    """The folder, broker and environment of one version."""

    folder: Path
    broker: str
    variables: Mapping[str, str]
    began: float
    """When the session began, in seconds since the epoch. All events are older."""

    def run(self, command: str) -> dict[str, Any]:
        """Return a command's exit code and output. The output is parsed if it is JSON. Errors count if it fails."""
        script = _LOCAL_ADDRESS.sub(self.broker, command)
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(
            ["/bin/bash", "-c", script], cwd=self.folder, env=self.variables, process_group=0, **pipes
        ) as shell:
            try:
                output, errors = shell.communicate(timeout=_TIMEOUT_S)
            except BaseException:
                os.killpg(shell.pid, signal.SIGKILL)  # also the programs that the shell has started
                raise

        last_error = "".join(errors.splitlines()[-1:]) if shell.returncode else ""
        return self._comparable({"exit_code": shell.returncode, "output": _parse(output), "error": last_error})

    def _comparable(self, value: Any) -> Any:
        """Return the value with placeholders for what differs between two runs of one version."""
        if isinstance(value, dict):
            return {key: "<varies>" if key in _VARYING_FIELDS else self._comparable(value[key]) for key in value}
        if isinstance(value, list):
            return [*map(self._comparable, value)]
        if isinstance(value, int):
            return "<now>" if self.began <= value / 1e6 <= time.time() else value
        if not isinstance(value, str):
            return value

        text = value.replace(str(self.folder), "<folder>").replace(self.broker, "<broker>")
        return _AGE.sub("<ago>", _TIME.sub(self._comparable_time, text))

    def _comparable_time(self, match: re.Match[str]) -> str:
        """Keep a time of the inputs. Of an estimate for the future, which moves with the clock, keep the date."""
        at = datetime.fromisoformat(match[0])
        if at.timestamp() < int(self.began):
            return match[0]
        return "<now>" if at.timestamp() <= time.time() else at.date().isoformat()


@dataclass(frozen=True, slots=True)
class Session:
    """The shells of the earlier version and of the checkout."""

    earlier: Shell
    later: Shell

    @property
    def shells(self) -> tuple[Shell, Shell]:
        return self.earlier, self.later

    def run(self, command: str, when: str, subject: str) -> Results:
        """Run a command in both shells. The report groups its differences by `subject`."""
        with ThreadPoolExecutor() as pool:
            before, after = pool.map(lambda shell: shell.run(command), self.shells)
        without_exports = re.sub(r"export [^;]+; ", "", command)
        return Results(f"{when}: {' '.join(without_exports.split())}", subject, before, after)

    def write(self, name: str, text: str) -> None:
        for shell in self.shells:
            (shell.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (shell.folder / name).write_text(text)

    def copy_in(self, source: Path, name: str) -> None:
        for shell in self.shells:
            shutil.copytree(source, shell.folder / name)

    def publish(self, messages: Sequence[SyntheticMessage]) -> None:
        for shell in self.shells:
            publish({"bootstrap.servers": shell.broker}, {kind: f"{kind}s" for kind in KINDS}, messages)

    @contextmanager
    def in_copies(self) -> Iterator[Session]:
        """Give a session in temporary copies of both folders, with the same brokers."""
        with tempfile.TemporaryDirectory(prefix="versions-") as root:
            earlier = shutil.copytree(self.earlier.folder, Path(root, "old"))
            later = shutil.copytree(self.later.folder, Path(root, "new"))
            yield Session(replace(self.earlier, folder=earlier), replace(self.later, folder=later))


@contextmanager
def new_session(earlier: Installation, later: Installation) -> Iterator[Session]:
    """Give a session with empty folders and brokers. The lake is `own-lake`, and flag files are in `flags`."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith((PREFIX, "PYTHON"))}
    with ExitStack() as stack:
        shells = []
        for installation in (earlier, later):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="versions-")))
            broker = stack.enter_context(embedded_broker())
            variables = {
                "PATH": f"{installation.programs}:{os.environ['PATH']}",
                "COLUMNS": "120",
                "EVIDENCE_BOOTSTRAP_SERVERS": broker,
                "EVIDENCE_LAKE": "own-lake",
                "EVIDENCE_WEB_PORT": "0",
            }
            shells.append(Shell(folder, broker, inherited | variables, time.time()))
        yield Session(*shells)


def _parse(output: str) -> Any:
    """Return the value of JSON, the values of JSON Lines, or else the text."""
    with suppress(ValueError):
        return json.loads(output)
    with suppress(ValueError):
        return [json.loads(line) for line in output.splitlines()] or output
    return output
