"""Runs programs, mostly on Apache Kafka, and measures each: time, memory, and blocks of a worker's event loop."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Self

from benchmarks.harness.watched import BLOCKED, readings
from benchmarks.workloads.stream import Stream
from contracts.wire.columns import KINDS
from operations.publishing import SyntheticMessage, publish
from runtime.settings import PREFIX
from tests.support.commands import run
from tests.support.kafka.brokers import ApacheKafka, kafka_jars

ROOT: Final = Path(__file__).parents[2]
BYTECODE: Final = "PYTHONDONTWRITEBYTECODE"
"""Removed from the environment: with it, each start of the worker compiles all modules again, 1.2 s of CPU."""
CLOSING: Final = ("--stop-at-end", "--close-windows")
"""Options of the worker: read to the end, then close every window."""


@dataclass(frozen=True, slots=True)
class Usage:
    """What a program needed: wall and CPU time in seconds, peak resident memory in bytes.

    `blocked` is for how many seconds a worker's event loop was blocked: the maximum and the 99.9th percentile.
    """

    wall: float
    cpu: float
    peak: int
    blocked: tuple[float, float] | None


@dataclass(frozen=True, slots=True)
class Run:
    """Programs that work side by side, each measured by a process of its own, with their files in one directory."""

    home: Path
    settings: Mapping[str, str] = field(default_factory=dict)
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    @property
    def lake(self) -> Path:
        return self.home / "lake"

    def readings(self, number: int = 0) -> Path:
        """Return the file to which the instruments of worker `number` write."""
        return self.home / f"readings-{number}"

    def log(self, number: int = 0) -> str:
        return (self.home / f"log-{number}").read_text(encoding="utf-8", errors="replace")

    def start(self, *command: str) -> None:
        """Start a Python module with arguments, and the settings of a worker."""
        number = len(self.processes)
        inherited = {name: os.environ[name] for name in os.environ if name != BYTECODE and not name.startswith(PREFIX)}
        with (self.home / f"log-{number}").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.harness.measure", str(self.home / f"usage-{number}"), *command],
                cwd=ROOT,
                env=inherited | self.settings,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.processes.append(process)

    def start_worker(self, *options: str) -> None:
        """Start a worker with instruments."""
        self.start("benchmarks.harness.watched", str(self.readings(len(self.processes))), *options)

    def terminate(self) -> None:
        """Send SIGTERM to each program that has not ended. If one has not started yet, wait until it has."""
        for process in self.processes:
            while process.poll() is None:
                if child := child_of(process.pid):
                    with suppress(ProcessLookupError):
                        os.kill(child, signal.SIGTERM)
                    break
                time.sleep(0.01)

    def wait(self, exit_codes: Collection[int] = (0,)) -> list[Usage]:
        """Wait until all programs have ended. Raises RuntimeError, with the end of its log, if one has failed."""
        usages = []
        for number, process in enumerate(self.processes):
            process.wait()
            usage = json.loads((self.home / f"usage-{number}").read_text(encoding="utf-8"))
            if (code := usage.pop("exit")) not in exit_codes:
                raise RuntimeError(f"a program exited with {code}: {self.log(number)[-2000:]}")
            loops = [each for each in readings(self.readings(number), "loop") if each["loop"] == "worker"]
            usages.append(Usage(**usage, blocked=(loops[0]["longest"], loops[0]["p999"]) if loops else None))
            if BLOCKED in self.log(number):
                print(self.log(number), file=sys.stderr)
        return usages

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the programs that still run."""
        for process in self.processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@dataclass(frozen=True, slots=True)
class Testbed:
    """A broker, and a directory for files of events and for runs."""

    home: Path
    broker: ApacheKafka

    def prepare(
        self, name: str, stream: Stream, messages: Iterable[SyntheticMessage] | None = None, *, partitions: int = 4
    ) -> dict[str, str]:
        """Create topics whose names begin with `name`, and publish a stream, or these messages, to them.

        Returns the settings of a worker that reads them.
        """
        flags = self.home / f"{name}-flags"
        flags.mkdir()
        for file, text in stream.flags.items():
            (flags / file).write_text(text, encoding="utf-8")
        settings = {f"EVIDENCE_{kind.upper()}S_TOPIC": f"{name}-{kind}s" for kind in KINDS}
        settings |= {"EVIDENCE_BOOTSTRAP_SERVERS": self.broker.bootstrap, "EVIDENCE_FLAGS": str(flags)}
        run(settings, "topics", "create", "--partitions", str(partitions)).check_returncode()
        self.publish(name, stream.messages(time.time_ns() // 1_000_000) if messages is None else messages)
        return settings

    def publish(self, name: str, messages: Iterable[SyntheticMessage]) -> None:
        """Publish messages to the topics whose names begin with `name`."""
        publish({"bootstrap.servers": self.broker.bootstrap}, {kind: f"{name}-{kind}s" for kind in KINDS}, messages)

    def write_files(self, name: str, messages: Iterable[SyntheticMessage]) -> Iterator[SyntheticMessage]:
        """Write the values of the messages to NDJSON files named like the topics, and yield the messages."""
        with ExitStack() as stack:
            files = {kind: stack.enter_context((self.home / f"{name}-{kind}s.ndjson").open("wb")) for kind in KINDS}
            for message in messages:
                files[message.kind].write((message.value or b"") + b"\n")
                yield message

    @contextmanager
    def run(self, settings: Mapping[str, str]) -> Iterator[Run]:
        """Give a run with a lake and a group of its own; its files exist until the block ends."""
        with TemporaryDirectory(prefix="run-", dir=self.home) as home:
            own = {"EVIDENCE_LAKE": f"{home}/lake", "EVIDENCE_GROUP": Path(home).name, "EVIDENCE_WEB_PORT": "0"}
            with Run(Path(home), {**own, **settings}) as programs:
                yield programs


@contextmanager
def running(settings: Mapping[str, str]) -> Iterator[Run]:
    """Give a run on the lake that the settings name. Its programs are killed when the block ends."""
    with TemporaryDirectory() as home, Run(Path(home), settings) as programs:
        yield programs


def run_evidence(settings: Mapping[str, str], *arguments: str, exit_codes: Collection[int] = (0,)) -> Usage:
    """Run one `evidence` command to its end, and return what it needed."""
    with running(settings) as programs:
        programs.start("evidence_pipeline", *arguments)
        return programs.wait(exit_codes)[0]


def child_of(pid: int) -> int | None:
    """Return the first child process, or None if there is none yet."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="utf-8").split()
    return int(children[0]) if children else None


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of the process since its start."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid: int) -> int:
    """Return the current resident memory of the process."""
    return int(Path(f"/proc/{pid}/statm").read_text(encoding="utf-8").split()[1]) * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def start_testbed() -> Iterator[Testbed]:
    """Start Apache Kafka, and stop it afterwards. SIGTERM stops the benchmark like Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="evidence-bench-") as name:
        broker = ApacheKafka(Path(name) / "kafka", kafka_jars())
        broker.start()
        try:
            yield Testbed(Path(name), broker)
        finally:
            broker.stop()
