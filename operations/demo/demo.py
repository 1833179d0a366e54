"""The demo: sends a release with injected ("planted") faults through a real worker, and checks the result.

It brings its own broker and directory, ignores `EVIDENCE_*` in the environment, and leaves the lake to be queried.
"""

import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec.structs import replace
from rich.console import Console

from contracts.durations import MINUTE, Instant
from contracts.errors import EvidenceError
from contracts.flags import Contract, load_contract
from contracts.times import to_datetime
from contracts.wire.columns import KINDS
from operations.child_processes import child_process
from operations.demo.broker import broker_program, embedded_broker
from operations.demo.planted import PlantedTraffic, generate_traffic
from operations.demo.ramp import INTERNAL, RAMP, TEST, with_ramp
from operations.demo.report import DETAILS_FILE, PAGE_FILE, DemoReport, compare_with_planted, detail_lines
from operations.publishing import SyntheticMessage, publish
from runtime.clock import Clock
from runtime.kafka import topics
from runtime.settings import PREFIX, Settings
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage

EXAMPLE: Final = Path(__file__).with_name("support_answer_model_route.yaml")

_PARTITIONS: Final = 4
_SEED: Final = 15  # gives observed shares close to the true shares; see tests/operations/demo/test_planted.py
_WORKER_TIMEOUT_S: Final = 600  # a worker takes seconds, but far longer on a busy machine
_TEST_AGE_DAYS: Final = 4
_DATE: Final = re.compile(r"\b(\d{4}-\d{2}-\d{2})(?=T00:00:00Z|\s*$)", re.MULTILINE)
_STARTED: Final = re.compile(r"state: ab, from: (\d{4}-\d{2}-\d{2})")


@dataclass(frozen=True, slots=True)
class _TrafficPart:
    """A version of the flag file, and the messages that a worker reads under it."""

    contract: Contract
    edited_at: Instant | None
    """When the flag file was edited; None if it is unchanged from the previous part."""
    messages: Sequence[SyntheticMessage]
    worker_options: Sequence[str] = ()


def run_demo(home: Path | None = None, *, events: int = 20_000) -> DemoReport:
    """Run the demo, print its report, and return it.

    `home` must not exist yet; it gets the flag file, logs, lake, tables and reports. The default is a new directory
    in ./build, and ./build/demo links to the newest such directory.
    """
    broker_program()  # raises if the broker is not installed, before anything is created
    now = time.time()
    home = home or Path("build") / f"demo-{datetime.fromtimestamp(now, UTC):%Y%m%d-%H%M%S}"
    try:
        home.mkdir(parents=True)
    except FileExistsError:
        raise EvidenceError(f"{home} exists; name a new directory for the demo") from None
    except OSError as error:
        raise EvidenceError(f"cannot create {home}: {error.strerror}; name another directory") from None
    (home / "flags").mkdir()

    now_us = int(now // 60) * MINUTE  # states begin at whole minutes
    contract = _flag_file(home, now_us, TEST.share)
    rng = random.Random(_SEED)  # noqa: S311  # synthetic traffic
    traffic = generate_traffic(rng, now_us, contract, events=events, partitions=_PARTITIONS)
    _run_parts(home, _split_traffic(home, now_us, traffic))

    if home.parent == Path("build"):
        with suppress(OSError):  # ./build/demo may be a real directory
            (home.parent / "demo").unlink(missing_ok=True)
            (home.parent / "demo").symlink_to(home.name)
    report = compare_with_planted(home / "lake", contract.flag_key, traffic.planted)
    _show_results(report, home, contract.flag_key, datetime.fromtimestamp(now, UTC))
    return report


def contract_for(example: str, today: date) -> str:
    """Return the example flag's text with all dates moved by whole days, so that its test runs at `today`."""
    started = _STARTED.search(example)
    if started is None:
        raise EvidenceError(f"{EXAMPLE}: no state ab; restore the file")
    shift = today - timedelta(days=_TEST_AGE_DAYS) - date.fromisoformat(started[1])
    return _DATE.sub(lambda match: (date.fromisoformat(match[1]) + shift).isoformat(), example)


def _split_traffic(home: Path, now_us: Instant, traffic: PlantedTraffic) -> list[_TrafficPart]:
    """Divide the traffic into three parts, each for one worker process.

    The second part begins when the flag file raises the candidate's share. The third part includes the late records.
    """
    at_start = _flag_file(home, now_us, TEST.share)
    ramped = _flag_file(home, now_us, RAMP.share)
    ramp = RAMP.start(now_us)
    before = [message for message in traffic.first if message.timestamp_ms * 1_000 < ramp]
    after = [message for message in traffic.first if message.timestamp_ms * 1_000 >= ramp]
    return [
        _TrafficPart(at_start, INTERNAL.start(now_us), before),
        _TrafficPart(ramped, ramp, after),
        _TrafficPart(ramped, None, traffic.second, ("--close-windows",)),  # this option skips the rollback rules
    ]


def _flag_file(home: Path, now_us: Instant, share: float) -> Contract:
    """Return the demo's flag file with this allocation for the candidate."""
    text = contract_for(EXAMPLE.read_text(encoding="utf-8"), to_datetime(now_us).date())
    return load_contract(with_ramp(text, now_us, share), str(home / "flags" / EXAMPLE.name))


def _show_results(report: DemoReport, home: Path, flag_key: str, now: datetime) -> None:
    """Print the summary, and write the details of the report, the page of the readout and the tables."""
    from export.export import TableExport  # noqa: PLC0415
    from operations.demo.screen import TABLES_FOLDER, show_decision, show_pipeline  # noqa: PLC0415
    from readout.decide.readout import readout  # noqa: PLC0415
    from readout.observe.lake import observe  # noqa: PLC0415
    from readout.show.web.page import page  # noqa: PLC0415 - `evidence traffic` does not need it

    show_pipeline(report, home)
    (home / DETAILS_FILE).write_text("\n".join(detail_lines(report)) + "\n", encoding="utf-8")

    result = readout(observe(home / "lake", flag_key, now))
    result = replace(result, protection=None)  # the simulation has ended, so no traffic is left to protect
    (home / PAGE_FILE).write_text(page(result), encoding="utf-8")
    with _progress_step("export the tables"):
        TableExport(Settings(lake=home / "lake"), str(home / TABLES_FOLDER), "parquet", Clock()).run()
    show_decision(result, report, home)


def _run_parts(home: Path, parts: Sequence[_TrafficPart]) -> None:
    """For each part, edit the flag file, publish the messages, and run a worker."""
    with ExitStack() as running:
        with _progress_step("start a Kafka broker"):
            bootstrap = running.enter_context(embedded_broker(home / "broker.log"))
        settings = Settings(
            bootstrap_servers=bootstrap,
            lake=home / "lake",
            flags=home / "flags",
        )
        topics.create_topics(settings, [parts[0].contract], _PARTITIONS, 1)
        # With a short queue, no record waits so long on a slow machine that it counts as lost.
        kafka = {**settings.librdkafka(), "queue.buffering.max.messages": 1_000}
        for number, part in enumerate(parts, 1):
            if part.edited_at is not None:
                _edit_flag_file(home / "lake", part.contract, part.edited_at)
            with _progress_step(f"publish part {number} of {len(parts)}: {len(part.messages):,} events"):
                publish(kafka, dict(zip(KINDS, settings.topics, strict=True)), part.messages)
            with _progress_step(f"run the worker on part {number} of {len(parts)}"):
                _run_worker(settings, f"demo-{number}", home / f"worker-{number}.log", part.worker_options)


def _edit_flag_file(lake: Path, contract: Contract, edited_at: Instant) -> None:
    """Write the flag file, and record the edit as a worker would have at that time.

    A worker dates a new version by its own clock, so the readout would show both edits as made after the test.
    """
    Path(contract.file).write_text(contract.text, encoding="utf-8")
    ContractStore(LocalStorage(lake)).backdate(contract, edited_at, f"demo:{contract.file}")


def _run_worker(settings: Settings, group: str, log: Path, options: Sequence[str]) -> None:
    """Run a worker to the end of the topics; raises EvidenceError if it fails.

    Workers continue from the offsets in the lake, so each run can use a new consumer group. In a reused group, the
    embedded broker would wait twenty seconds for the previous worker.
    """
    worker_settings = {
        "BOOTSTRAP_SERVERS": settings.bootstrap_servers,
        "LAKE": str(settings.lake),
        "FLAGS": str(settings.flags),
        "GROUP": group,
        "WEB_PORT": "0",
        "SESSION_TIMEOUT": "3s",  # the embedded broker delays a new consumer group by half of this timeout
    }
    environment = {name: value for name, value in os.environ.items() if not name.startswith(PREFIX)}
    environment |= {PREFIX + name: value for name, value in worker_settings.items()}
    command = [sys.executable, "-P", "-m", "evidence_pipeline", "worker", "--stop-at-end", *options]
    with log.open("wb") as output, child_process(command, env=environment, stdout=output, stderr=output) as worker:
        try:
            exit_code = worker.wait(_WORKER_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise EvidenceError(f"the worker did not finish in {_WORKER_TIMEOUT_S} s; read {log}") from None
    if exit_code:
        raise EvidenceError(f"the worker failed; read {log}")


@contextmanager
def _progress_step(name: str) -> Iterator[None]:
    """Show on a terminal what is running. The line is erased afterwards, so that the result fits on one screen."""
    console = Console(stderr=True, highlight=False)
    with console.status(name) if console.is_terminal else nullcontext():
        yield
