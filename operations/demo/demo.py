"""The demo: sends a release with injected ("planted") faults through a real worker, and checks the result.

It brings its own broker and directory, ignores `EVIDENCE_*` in the environment, and leaves the lake to be queried.
"""

import os
import random
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final

from rich.console import Console

from contracts.durations import MINUTE, Instant
from contracts.errors import EvidenceError
from contracts.flags import Contract, load_contract
from contracts.times import to_datetime
from contracts.wire.columns import KINDS
from operations.child_processes import child_process
from operations.demo.broker import broker_program, embedded_broker
from operations.demo.planted import PlantedCounts, PlantedTraffic, generate_traffic
from operations.demo.ramp import CANARY, INTERNAL, RAMP, TEST, with_ramp
from operations.demo.traffic import RESOLVED
from operations.publishing import SyntheticMessage, publish
from pipeline.runtime.kafka import topics
from pipeline.runtime.settings import PREFIX, Settings
from sinks.committing.contract_store import ContractStore
from sinks.sql_text import quote_identifier
from sinks.storage import LocalStorage
from unit_metrics.lake.flag_views import view_name
from unit_metrics.views import connect

EXAMPLE: Final = Path(__file__).with_name("support_answer_model_route.yaml")

_PARTITIONS: Final = 4
_SEED: Final = 15  # gives observed shares close to the true shares; see tests/operations/demo/test_planted.py
_WORKER_TIMEOUT_S: Final = 600  # a worker takes seconds, but far longer on a busy machine
_TEST_AGE_DAYS: Final = 4
_DATE: Final = re.compile(r"\b(\d{4}-\d{2}-\d{2})(?=T00:00:00Z|\s*$)", re.MULTILINE)
_STARTED: Final = re.compile(r"state: ab, from: (\d{4}-\d{2}-\d{2})")

_MEANINGS: Final = {
    "facts": "one row per conversation and variation",
    "fallback_contaminated": "another model answered",
    "crossover": "the conversation got both variations",
    "route_drift": "model or prompt differs from the flag file",
    "variation_mismatch": "an outcome names another variation",
    "excluded_unit": "should not have been in the test",
    "assignment_unit_mismatch": "randomized by user, not by conversation",
    "by_unit": "has no flag key; matched by conversation ID",
    "duplicate": "published twice, counted once",
    "no_exposure": "its conversation has no exposure",
    "late": "arrived after its join window had closed",
    "outside_window": "happened after its join window had ended",
    "rerouted": "in the wrong partition; its copy counts",
    "schema_violation": "a field is missing or has a wrong type",
    "not_json": "truncated JSON",
    "unknown_flag": "no flag file has its key",
    "unknown_variation": "the flag has no such variation",
    "future_timestamp": "from a clock that is a year ahead",
    "tombstone": "a key without a value",
}

_FACTS: Final = """\
SELECT variation, mark, count(*)
FROM (SELECT variation, unnest(list_prepend('facts', flags)) AS mark FROM facts)
GROUP BY ALL"""
_RECORDS: Final = """\
SELECT fate, coalesce(reason, kind), count(*)
FROM account_offsets JOIN topics USING (topic, partition)
GROUP BY ALL"""
_AS_ASSIGNED: Final = "SELECT variation, weighted_avg(resolved, weight) FROM {view} GROUP BY variation"
_CLEAN: Final = """\
SELECT variation, avg(resolved)
FROM {view}
WHERE NOT (fallback OR failed OR route_drift OR crossover OR variation_mismatch)
GROUP BY variation"""

_QUERY: Final = _AS_ASSIGNED.format(view="comparison_support_answer_model_route")


@dataclass(frozen=True, slots=True)
class DemoReport:
    """The planted counts, the counts found in the lake, and the shares of resolved conversations."""

    planted: PlantedCounts
    actual: PlantedCounts
    resolved: Mapping[str, tuple[float, float]]
    """By variation, the share of resolved conversations: of all units as assigned, and of units without a mark."""

    @property
    def mismatches(self) -> int:
        """The number of counts that are not as planted."""
        pairs = (self.actual.facts, self.planted.facts), (self.actual.records, self.planted.records)
        return sum(len({*actual.items()} ^ {*planted.items()}) for actual, planted in pairs)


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

    `home` must not exist yet; it gets the flag file, the logs and the lake. The default is a new directory in ./build,
    and ./build/demo links to the newest such directory.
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
    render(report, home / "lake")
    _show_readout(home, contract.flag_key, datetime.fromtimestamp(now, UTC))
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


def _show_readout(home: Path, flag_key: str, now: datetime) -> None:
    """Print the readout of the test, and write it as a page."""
    from readout.decide.readout import readout  # noqa: PLC0415
    from readout.observe.lake import observe  # noqa: PLC0415
    from readout.show.terminal import render_readout  # noqa: PLC0415
    from readout.show.web.page import page  # noqa: PLC0415 - `evidence traffic` does not need it

    result = readout(observe(home / "lake", flag_key, now))
    file = home / "readout.html"
    file.write_text(page(result), encoding="utf-8")
    console = Console(highlight=False, width=120)
    console.print()
    console.print(render_readout(result, console.width))
    console.print(f"\nHTML report: {file}", soft_wrap=True)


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
            with _progress_step(f"publish part {number}: {len(part.messages):,} events"):
                publish(kafka, dict(zip(KINDS, settings.topics, strict=True)), part.messages)
            with _progress_step(f"run the worker on part {number}"):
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
    """Show on a terminal what is running, and then how long it took."""
    console = Console(stderr=True, highlight=False)
    start = time.monotonic()
    if not console.is_terminal:
        yield
        return
    with console.status(name):
        yield
    console.print(f"[green]✓[/green] {name} [dim]{time.monotonic() - start:.1f} s[/dim]")


def compare_with_planted(lake: Path, flag_key: str, planted: PlantedCounts) -> DemoReport:
    """Query the lake's facts, record fates and resolved shares, and return them beside the planted counts."""
    with closing(connect(lake)) as connection:

        def counts(query: str) -> Counter[tuple[str, str]]:
            return Counter({(group, name): count for group, name, count in connection.sql(query).fetchall()})

        def shares(query: str, view: str) -> dict[str, float]:
            return dict(connection.sql(query.format(view=quote_identifier(view_name(view, flag_key)))).fetchall())

        as_assigned = shares(_AS_ASSIGNED, "comparison")
        clean = shares(_CLEAN, "units")
        resolved = {variation: (share, clean[variation]) for variation, share in as_assigned.items()}
        return DemoReport(planted, PlantedCounts(counts(_FACTS), counts(_RECORDS)), resolved)


def render(report: DemoReport, lake: Path) -> None:
    """Print the demo's report: the resolved shares, and the facts and records found beside those planted."""
    console = Console(highlight=False, soft_wrap=True)

    def print_line(name: str, numbers: Iterable[str], note: str = "", style: str = "none") -> None:
        text = f"{name:<28}" + "".join(f"{number:>11}" for number in numbers)
        console.print(f"[{style}]{text}[/]" + (f"  [dim]{note}[/]" if note else ""))

    def print_counts(name: str, actual: Sequence[int], planted: int, note: str) -> None:
        numbers = (f"{number:,}" for number in (*actual, planted))
        print_line(f"  {name}", numbers, note, "none" if sum(actual) == planted else "bold red")

    planted = report.planted
    variations = ("control", "candidate")
    console.print(
        f"{planted.records.total():,} simulated records, some with injected faults, went through Kafka and a worker.\n"
        f"They cover one release: internal traffic, a canary of {CANARY.share:.0%}, and an A/B test that ramped "
        f"from {TEST.share:.0%} to {RAMP.share:.0%}.\n"
    )
    print_line("Resolved conversations", variations, style="bold")
    print_line("  true rate (simulated)", (f"{RESOLVED[name]:.1%}" for name in variations))
    assigned_shares, clean_shares = zip(*(report.resolved[name] for name in variations), strict=True)
    print_line("  all conversations", (f"{share:.1%}" for share in assigned_shares), "intention to treat")
    print_line("  without fallback or fault", (f"{share:.1%}" for share in clean_shares), "selection bias")
    console.print(
        "\nThe candidate times out on hard conversations, and falls back to control's model. Without those\n"
        "conversations, the worse variation seems to win. So the readout compares all conversations.\n"
    )
    print_line("Facts", (*variations, "expected"), style="bold")
    for mark in [mark for mark in _MEANINGS if ("candidate", mark) in planted.facts]:
        actual = [report.actual.facts[name, mark] for name in variations]
        print_counts(mark, actual, sum(planted.facts[name, mark] for name in variations), _MEANINGS[mark])
    print_line("\nRecords", ("found", "expected"), style="bold")
    for fate, name in sorted(planted.records, key=lambda key: (key[0], -planted.records[key])):  # by fate, then size
        number = planted.records[fate, name]
        note = _MEANINGS.get("by_unit" if fate == "by_unit" else name, "")
        print_counts(f"{fate.replace('_', ' '):<9} {name}", [report.actual.records[fate, name]], number, note)
    console.print(f'\nQuery the lake:\n  export EVIDENCE_LAKE={lake}\n  {_command_path()} query "{_QUERY}"\n')
    if report.mismatches:
        console.print("[bold red]✗ Some counts are not as expected[/]")
    else:
        console.print("[bold green]✓ All records were handled as expected[/]")


def _command_path() -> Path:
    """Return the shortest path with which the user can run this installation's `evidence` command."""
    program = Path(sys.executable).with_name("evidence")
    on_path = shutil.which("evidence")
    if on_path and Path(on_path).resolve() == program.resolve():
        return Path("evidence")
    return program.relative_to(Path.cwd()) if program.is_relative_to(Path.cwd()) else program
