"""Starts the workers of a deployment, with planned faults, and stops them."""

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from runtime.settings import PREFIX
from tests.support import ROOT
from tests.support.chaos.points import Plan
from tests.support.commands import PYTHONPATH, environment
from tests.support.deployment.deployment import Deployment, RunningWorker
from tests.support.waiting import until

STOP_S: Final = 120.0


@dataclass(frozen=True)
class Member(RunningWorker):
    """A worker and its planned fault."""

    plan: Plan | None

    @property
    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def kill(self) -> None:
        """Kill the worker, even if it hangs."""
        self.process.kill()
        self.process.wait(STOP_S)

    def hang(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def stop(self) -> int:
        """Send SIGTERM and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return int(self.process.wait(STOP_S))

    def wait_for_kill(self) -> None:
        """Wait until the worker was killed at the point of its plan."""
        assert self.wait() == -signal.SIGKILL, self.output()
        assert self.plan is not None
        assert f"chaos: SIGKILL {self.plan.point}\n" in self.output()


@dataclass
class Fleet:
    """The workers of a deployment."""

    deployment: Deployment
    members: list[Member] = field(default_factory=list)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def start(self, plan: Plan | None = None, *flags: str, **chaos: object) -> Member:
        """Start a worker; keywords are the child's CHAOS_* variables in lower case."""
        variables: Mapping[str, str] = {f"CHAOS_{name.upper()}": str(value) for name, value in chaos.items()}
        kept = {name: value for name, value in os.environ.items() if not name.startswith((PREFIX, "CHAOS_"))}
        log = self.deployment.home / f"member-{next(self._numbers)}.log"
        with log.open("xb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.chaos.child", "worker", *flags],
                env={
                    **kept,
                    **environment(self.deployment.settings),
                    **(plan.variables() if plan else {}),
                    "PYTHONPATH": PYTHONPATH,
                    "CHAOS_HURRY": "1",
                    "CHAOS_LARGE_ROWS": "10",
                    **variables,
                },
                cwd=ROOT,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        member = Member(process, log, plan)
        self.members.append(member)
        return member

    @property
    def alive(self) -> list[Member]:
        """The workers that have not ended; some may hang."""
        return [member for member in self.members if not member.has_ended]

    def wait_for_checkpoints(self, deadline: float = 120.0) -> None:
        """Wait until every partition of the deployment has a new checkpoint."""
        before = self.seqs()

        def moved() -> bool:
            now = self.seqs()
            return len(now) == self.deployment.partitions and all(now[p] > before.get(p, 0) for p in now)

        until(moved, deadline, f"a new checkpoint of each partition after {before}\n{self.output()}")

    def seqs(self) -> dict[int, int]:
        """Return the number of the newest manifest of each partition."""
        return {number: manifest.seq for number, manifest in self.deployment.manifests().items()}

    def stop(self) -> None:
        """Send SIGTERM to all workers, and assert that none fails."""
        for member in self.alive:
            member.process.send_signal(signal.SIGTERM)
        for member in self.alive:
            assert member.process.wait(STOP_S) == 0, member.output()[-3_000:]

    def output(self) -> str:
        """Return the end of the logs of the last workers."""
        return "\n".join(f"--- {member.log.name}\n{member.output()[-1_500:]}" for member in self.members[-4:])


@contextmanager
def fleet_of(deployment: Deployment) -> Iterator[Fleet]:
    """Give a fleet without workers; all that it starts are killed at the end of the block."""
    fleet = Fleet(deployment)
    try:
        yield fleet
    finally:
        for member in fleet.members:
            if not member.has_ended:
                member.kill()
