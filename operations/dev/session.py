"""Runs the embedded broker, a worker, the responder, the pages and the export, on loopback and in one folder."""

import os
import shlex
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from uuid import uuid4

from confluent_kafka import OFFSET_BEGINNING, Message, TopicPartition

from contracts.errors import EvidenceError, SettingsError
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.wire.columns import KINDS
from operations.child_processes import child_process
from operations.demo.broker import embedded_broker, hold_port
from operations.dev.event_log import EventLog
from operations.dev.sample_release import SampleRelease
from operations.dev.starter import StarterFlag
from operations.publishing import publish
from pipeline.flag_files.directory import read_flag_files
from pipeline.flag_files.in_use import read_released
from readout.show.web.site import flag_link
from runtime.clock import Clock
from runtime.kafka.ranges import BATCH, WAIT_S, new_consumer
from runtime.kafka.topics import create_topics
from runtime.settings import PREFIX, Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage

_FOREIGN_VARIABLES: Final = (PREFIX, "APPRISE_", "FEATBIT_", "FLAGS_", "PAGES_URL", "ROLLBACK_WEBHOOK")
"""The variables that configure a real deployment. The session's processes do not inherit them."""

_QUICK_SETTINGS: Final = {"checkpoint_interval": "1s", "web_port": "0", "log_level": "WARNING"}
_LOW_PRIORITY: Final = 10  # at the lowest, the tables would stay empty on a busy machine
_QUICK_RESPONSES: Final = ("--no-readouts", "--verify-for", "10s", "--check-every", "5s")
_SAMPLE_PLAN: Final = {"canary": "20%", "canaryTime": "20s", "test": "1d", "automatic": ["canary", "ab", "expand"]}
_SAMPLE_FLAG: Final = StarterFlag("answer", "gpt-4o", "gpt-4.1", plan=_SAMPLE_PLAN, window="5s")


@dataclass(frozen=True, slots=True)
class DevOptions:
    """The options of `evidence dev`."""

    flags: Path
    broker_port: int
    port: int
    traffic: bool
    responder_options: Sequence[str]
    """The options for `evidence respond` that name a flag service; empty if there is none."""


@dataclass
class DevSession:
    """Composes the usual commands as child processes. `show` gets every line for the terminal."""

    options: DevOptions
    show: Callable[[str], None]
    stop: threading.Event
    _cleanup: ExitStack = field(default_factory=ExitStack)
    _threads: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(8))
    _outputs: dict[str, Future[object]] = field(default_factory=dict)

    def run(self) -> None:
        """Run until `stop` is set. Raises EvidenceError if a child process exits."""
        with self._cleanup:
            try:
                self._describe_events(self._start())
            finally:
                self.stop.set()

    def _start(self) -> Settings:
        """Start the broker and the commands, print their addresses, and return their settings."""
        home = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="evidence-dev-")))
        flags, book = self._find_flags(home)
        broker_port = self._hold_port("--broker-port", self.options.broker_port)
        broker = self._cleanup.enter_context(embedded_broker(port=broker_port))
        port = self._hold_port("--port", self.options.port)
        self._cleanup.enter_context(self._threads)

        values = _QUICK_SETTINGS | {"bootstrap_servers": broker, "lake": str(home / "lake"), "flags": str(flags)}
        settings = Settings.model_validate(values)
        create_topics(settings, book, partitions=1, replication=-1)
        variables = {PREFIX + name.upper(): value for name, value in values.items()} | {"TMPDIR": str(home)}

        pages_url = f"http://127.0.0.1:{port}"
        first_flag = next(iter(book))
        responder_options = self.options.responder_options
        sample = SampleRelease(first_flag, home / "flagd.json") if self.options.traffic else None
        if sample:
            responder_options = ["--apply", "--service", "flagd", "--url", str(sample.flagd_file)]
        elif responder_options:
            variables["FLAGS_TOKEN"] = os.environ.get("FLAGS_TOKEN", "")

        open_lake(open_storage(settings.lake), lambda: uuid4().hex)  # the responder may be quicker than the worker
        self._start_command(["worker"], variables)
        self._start_command(["serve", "--port", str(port), "--refresh", "2"], variables)
        respond = ["respond", *_QUICK_RESPONSES, "--pages-url", pages_url, *responder_options]
        self._start_command(respond, variables)

        page = f"/{flag_link(first_flag.flag_key)}"
        while not _has_page(port, page):
            if not self._keeps_running():
                return settings
        export = self._start_command(["export", "tables", "--to", str(home / "analytics"), "--every", "10s"], variables)
        os.setpriority(os.PRIO_PROCESS, export, _LOW_PRIORITY)  # its frequent rounds must not delay a rollback
        self.show(f"Publish to  {broker}")
        self.show(f"Open        {pages_url}{page}")
        self.show(f"Flag files  {flags} (reloaded when edited)")
        self.show(f"Lake        {settings.lake}")
        self.show(f"Tables      {home / 'analytics'}")
        self.show("In another terminal:")
        folders = f"EVIDENCE_LAKE={shlex.quote(settings.lake)} EVIDENCE_FLAGS={shlex.quote(str(flags.absolute()))}"
        tables = f"TABLES={shlex.quote(str(home / 'analytics'))}"
        self.show(f"  export {folders} {tables} EVIDENCE_BOOTSTRAP_SERVERS={broker}")
        self.show('  evidence query "SELECT unit_id, variation, metrics, final_at FROM live_facts"')
        self.show("All data is temporary: Ctrl-C stops everything, and deletes it.")
        if sample:
            self._play(sample, settings)
        return settings

    def _hold_port(self, option: str, port: int) -> int:
        """Return the port, or a free port for 0. Fails if it is in use, so that no other broker gets our events."""
        try:
            return self._cleanup.enter_context(hold_port(port))
        except OSError as error:
            cause = os.strerror(error.errno or 0)
            raise SettingsError(f"cannot listen on port {port}: {cause}; choose another {option}") from None

    def _keeps_running(self) -> bool:
        """Pause briefly, and return whether the session goes on. Raises EvidenceError if a command has ended."""
        # Look before the pause: Ctrl-C also ends the commands, and must not be reported as their failure.
        ended = [command for command, output in self._outputs.items() if output.done()]
        if self.stop.wait(WAIT_S):
            return False
        if ended:
            raise EvidenceError(f"evidence {ended[0]} has stopped; correct the error above, and start again")
        return True

    def _find_flags(self, home: Path) -> tuple[Path, ContractBook]:
        """Return the folder of flag files and its contracts. Without flag files, `--traffic` uses a sample flag."""
        with suppress(SettingsError):
            return self.options.flags, read_flag_files(self.options.flags).usable_contracts()
        if not self.options.traffic:
            raise SettingsError(
                f"there is no flag file in {self.options.flags}; run: evidence init FLAG --control MODEL "
                "--candidate MODEL, or watch a sample with: evidence dev --traffic"
            )
        return home / "flags", ContractBook([_SAMPLE_FLAG.save(home / "flags", datetime.now(UTC))])

    def _play(self, sample: SampleRelease, settings: Settings) -> None:
        """Publish the sample release's traffic in a background thread."""
        messages = sample.play(Clock().now, self.stop, self.show)
        topics: dict[str, str] = dict(zip(KINDS, settings.topics, strict=True))
        # Use a daemon thread. After Ctrl-C has stopped the broker, unsent messages would otherwise block the exit.
        threading.Thread(target=publish, args=(settings.librdkafka(), topics, messages), daemon=True).start()

    def _start_command(self, arguments: Sequence[str], variables: dict[str, str]) -> int:
        """Start an `evidence` command, show its output, and kill it when the session ends. Return its process ID."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(_FOREIGN_VARIABLES)}
        child = child_process(
            [sys.executable, "-P", "-m", "evidence_pipeline", *arguments],
            env=inherited | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        process = self._cleanup.enter_context(child)
        self._outputs[arguments[0]] = self._threads.submit(self._forward_output, arguments[0], process.stdout or ())
        return process.pid

    def _forward_output(self, command: str, lines: Iterable[str]) -> None:
        """Show each line of a child process, prefixed with its command, unless the session is stopping."""
        for line in lines:
            if not self.stop.wait(WAIT_S):  # Ctrl-C also reaches the commands, which then complain about the broker
                self.show(f"{command}: {line.rstrip()}")

    def _describe_events(self, settings: Settings) -> None:
        """Describe the records in the topics, under the flag files that the worker uses, until the session ends."""
        kinds = dict(zip(settings.topics, KINDS, strict=True))
        contracts = ContractStore(open_storage(settings.lake))
        event_log = EventLog(read_flag_files(settings.flags).contracts, settings)
        consumer = self._cleanup.enter_context(closing(new_consumer(settings, "evidence-dev", log_level=0)))
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in kinds])

        while self._keeps_running():
            files = read_released(contracts).files
            known_versions = {contract.version for contract in event_log.book}
            if edited := [file.flag_key for file in files if file.version not in known_versions]:
                self.show(f"Applied the flag file of {', '.join(edited)}.")
                event_log = EventLog(files, settings)

            messages = [message for message in consumer.consume(BATCH, WAIT_S) if not message.error()]
            for topic, kind in kinds.items():
                records = [_to_record(message) for message in messages if message.topic() == topic]
                for line in event_log.describe(kind, records, Clock().now()):
                    self.show(line)


def _to_record(message: Message) -> Record:
    _, timestamp = message.timestamp()
    return Record(message.offset(), timestamp, 0, message.key(), message.value(), tuple(message.headers() or ()))


def _has_page(port: int, path: str) -> bool:
    """Return whether the local server answers this path with 200."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection, suppress(OSError):
        connection.request("HEAD", path)
        return connection.getresponse().status == HTTPStatus.OK
    return False
