"""Runs a command in a fork of a process that has already imported it. That saves 1 s of CPU time per run.

The parent imports only what the command itself imports. The fork gets its own environment, directory and output, and
exits as the command does.
"""

import atexit
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from cli.main import COMMANDS, command, load_command
from operations.libraries import trim_libraries
from tests.support import ROOT

_idle_parents = defaultdict[str, list[subprocess.Popen[str]]](list)
"""By the name of their command."""

_fork_seconds: list[float] = []


def cpu_seconds() -> float:
    """Return the CPU time of all forks so far. They are no children of this process."""
    return sum(_fork_seconds)


def can_fork(arguments: Sequence[str], variables: Mapping[str, str]) -> bool:
    """Return whether a fork behaves as a new process with these variables would. Forking is safe only on Linux."""
    configures_interpreter = any(name.startswith("PYTHON") for name in variables)
    return bool(arguments) and arguments[0] in COMMANDS and not configures_interpreter and sys.platform == "linux"


def run_forked(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    timeout_s: float,
    directory: Path = Path(),
    *,
    merges_errors: bool = False,
) -> subprocess.CompletedProcess[str]:
    """Run the command as `subprocess.run` would, and return its exit code and output."""
    name = arguments[0]
    try:
        parent = _idle_parents[name].pop()
    except IndexError:
        parent = _start_parent(name)

    with tempfile.NamedTemporaryFile("r") as out, tempfile.NamedTemporaryFile("r") as err:
        streams = [os.devnull, out.name, out.name if merges_errors else err.name]
        request = [arguments, environment, str(directory.absolute()), streams, timeout_s]
        print(json.dumps(request), file=parent.stdin, flush=True)
        try:
            code, seconds = json.loads(parent.stdout.readline())
        except BaseException:  # such as the test's timeout
            os.killpg(parent.pid, signal.SIGKILL)  # also the fork, and the programs that it has started
            raise
        _fork_seconds.append(seconds)
        _idle_parents[name].append(parent)

        if code == -signal.SIGALRM:
            raise subprocess.TimeoutExpired(arguments, timeout_s, out.read(), err.read())
        return subprocess.CompletedProcess(arguments, code, out.read(), err.read())


def _start_parent(name: str) -> subprocess.Popen[str]:
    program = [sys.executable, "-m", __name__, name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    parent = subprocess.Popen(program, cwd=ROOT, process_group=0, **pipes)
    atexit.register(parent.communicate)  # it exits at the end of its input
    return parent


def _serve(name: str) -> None:
    """Fork for each line of input, and answer with the fork's exit code and CPU time."""
    trim_libraries()
    load_command(name)
    for request in sys.stdin:
        if child := os.fork():
            _, status, usage = os.wait4(child, 0)
            print([os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime], flush=True)  # noqa: T201
        else:
            _run_and_exit(*json.loads(request))


def _run_and_exit(
    arguments: list[str], environment: dict[str, str], directory: str, streams: list[str], timeout_s: float
) -> None:
    for descriptor, path in enumerate(streams):
        with Path(path).open("a+b") as stream:
            os.dup2(stream.fileno(), descriptor)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # read TMPDIR again
    time.tzset()
    sys.argv[1:] = arguments

    signal.setitimer(signal.ITIMER_REAL, timeout_s)
    command()


if __name__ == "__main__":
    _serve(sys.argv[1])
