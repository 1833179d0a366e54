"""Computes readouts in child processes, so that their CPU time, memory and crashes do not reach the responder."""

import json
import logging
import os
import subprocess
import sys
import threading
from contextlib import suppress
from subprocess import PIPE
from typing import Final

from operations.respond.next_steps import ComputedReadout
from sinks.storage.file_cache import sharing_environment

log = logging.getLogger(__name__)

_NICENESS: Final = 10
_TIMEOUT_S: Final = 3_600


class ReadoutProcess:
    """Runs `evidence readout --json`, with this process's settings and cache."""

    def __init__(self, *, is_urgent: bool = False) -> None:
        """Readouts have a low priority, unless they are urgent. On a busy machine, that makes them ten times slower."""
        self._is_urgent = is_urgent
        self._running: subprocess.Popen[bytes] | None = None
        self._one_at_a_time = threading.Lock()
        self._is_stopped = False
        self._problems: dict[str, str] = {}

    def compute(self, flag_key: str) -> ComputedReadout:
        """Return the readout of a flag. A failure is logged once.

        Callers take turns, because two readouts at once would need twice the memory.
        """
        with self._one_at_a_time:
            return self._compute(flag_key)

    def _compute(self, flag_key: str) -> ComputedReadout:
        """Run `evidence readout --json` for a flag, and return its JSON and CPU time. The JSON is None on failure."""
        if self._is_stopped:
            return ComputedReadout(None, 0)
        command = [sys.executable, "-P", "-m", "evidence_pipeline", "readout", "--json", "--", flag_key]
        before = _cpu_of_children()
        with subprocess.Popen(command, stdout=PIPE, stderr=PIPE, env=sharing_environment()) as process:  # noqa: S603
            self._running = process
            if not self._is_urgent:
                with suppress(OSError):
                    os.setpriority(os.PRIO_PROCESS, process.pid, _NICENESS)
            try:
                output, errors = process.communicate(timeout=_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                output = b""
                errors = b"its readout has not ended within an hour"
        cpu = _cpu_of_children() - before

        if process.returncode == 0:
            self._problems.pop(flag_key, None)
            return ComputedReadout(json.loads(output), cpu)
        last_error_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
        problem = last_error_line or f"exit status {process.returncode}"
        if problem != self._problems.get(flag_key) and not self._is_stopped:
            log.warning("the next step of %s is not known: %s", flag_key, problem)
        self._problems[flag_key] = problem
        return ComputedReadout(None, cpu)

    def stop(self) -> None:
        """End the readout that is running, and start no other."""
        self._is_stopped = True
        if self._running is not None:
            self._running.kill()


def _cpu_of_children() -> int:
    """Return the CPU time of all finished child processes, in µs."""
    times = os.times()
    return round((times.children_user + times.children_system) * 1_000_000)
