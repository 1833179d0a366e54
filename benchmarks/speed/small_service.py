"""Times the commands and pages that a user waits for, on a young and on an old lake of the same service.

python -m benchmarks.speed.small_service [--requests 300 30000] [--days 21 365] [--partitions 12] [--only TITLE ...]
    [--other-days both] [--close-hours H] [--bucket]
"""

import argparse
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, get_args
from urllib.request import urlopen

import duckdb

from benchmarks.harness.buckets import BucketMeter, copy_in_bucket
from benchmarks.harness.testbed import child_of, run_evidence, running
from benchmarks.speed.deployment import cpu_of_children, cpu_with_children
from benchmarks.workloads.steady_service import FLAG, PARTITIONS, OtherDays, SteadyService
from contracts.durations import HOUR
from operations.demo.broker import embedded_broker
from runtime.clock import Clock
from tests.support.ports import free_port
from tests.support.waiting import until

_SPEND: Final = "SELECT model, sum(cost) FROM {} GROUP BY ALL"
_LAST_WEEK: Final = "SELECT sum(values['estimatedCost']) FROM events WHERE dt > current_date - 7"
_COMMANDS: Final = {
    "status": ["status"],
    "dlq ls": ["dlq", "ls"],
    "signals": ["signals"],
    "readout": ["readout", FLAG],
    "plan": ["plan", FLAG],
    "unit": ["unit", "user_5"],
    "backtest": ["backtest", FLAG],
    "query of a week": ["query", _LAST_WEEK],
    "query of the test": ["query", f"SELECT count(*) FROM comparison_{FLAG}"],  # noqa: S608 - our own name
    "first export": ["export", "tables", "--to", "TABLES"],
    "export again": ["export", "tables", "--to", "TABLES"],
}
_PAGES: Final = (f"/{FLAG}", "/", "/?unit=user_5", "/pipeline/", "/signals/", "/dead-letters/")
_TIMEOUT_S: Final = 900
_REST_S: Final = 5
_MIN_READOUT_S: Final = 1

Figures = Iterator[tuple[str, float, str]]
"""The title of each measurement, its seconds, and a remark."""


def main() -> None:
    """Print a line for each measurement, with its ratio to the first number of days."""
    options = _options()
    measure_lake = measure_in_bucket if options.bucket else measure
    with TemporaryDirectory() as scratch, embedded_broker() as broker:
        for requests in options.requests:
            youngest: dict[str, float] = {}
            for days in options.days:
                home = (options.keep or Path(scratch)).absolute() / f"{requests}-requests-{days}-days"
                settings = {"EVIDENCE_FLAGS": str(home / "flags"), "EVIDENCE_LAKE": str(home / "lake")}
                settings |= {"EVIDENCE_BOOTSTRAP_SERVERS": broker, "EVIDENCE_WEB_PORT": "0"}
                if not home.exists():
                    interval = options.close_hours and options.close_hours * HOUR
                    service = SteadyService(settings, requests, days, options.partitions, options.other_days, interval)
                    service.write_lake(Clock().now())
                run_evidence(settings, "topics", "create", "--partitions", str(PARTITIONS))  # they stay empty

                print(f"{requests:,} requests a day, for {days} days", flush=True)
                for title, seconds, remark in measure_lake(settings, options.only):
                    ratio = seconds / youngest.setdefault(title, seconds)
                    print(f"  {title:22} {seconds:7.2f} s {ratio:5.1f} times   {remark}", flush=True)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.small_service", description=__doc__.split("\n")[0]
    )
    titles = [*_COMMANDS, "pages", "respond"]
    parser.add_argument("--requests", type=int, nargs="+", default=[300, 30_000], help="per day")
    parser.add_argument("--days", type=int, nargs="+", default=[21, 365])
    parser.add_argument("--partitions", type=int, default=PARTITIONS, help=f"how many of the {PARTITIONS} to write")
    parser.add_argument("--other-days", choices=get_args(OtherDays), default="both", help="who runs outside the test")
    parser.add_argument("--close-hours", type=int, help="write the lake like running workers, which close this often")
    parser.add_argument("--bucket", action="store_true", help="read the lake from MinIO, and count the requests")
    parser.add_argument("--keep", type=Path, help="a folder that keeps the lakes for the next run")
    parser.add_argument("--only", nargs="+", choices=titles, default=titles)
    return parser.parse_args()


def measure_in_bucket(settings: Mapping[str, str], titles: Collection[str]) -> Figures:
    with copy_in_bucket(Path(settings["EVIDENCE_LAKE"])) as minio:
        meter = BucketMeter(minio)
        for title, seconds, remark in measure({**settings, "EVIDENCE_LAKE": minio.lake}, titles):
            yield title, seconds, f"{remark:18} {meter.read()}"


def measure(settings: Mapping[str, str], titles: Collection[str]) -> Figures:
    with TemporaryDirectory() as tables:
        for title in filter(titles.__contains__, _COMMANDS):
            arguments = (tables if argument == "TABLES" else argument for argument in _COMMANDS[title])
            usage = run_evidence(settings, *arguments, exit_codes=(0, 1))  # `status` finds no worker
            yield title, usage.cpu, f"of CPU, {usage.peak / 2**20:,.0f} MB"
        if "first export" in titles:
            yield from measure_spend(Path(tables))
    if "pages" in titles:
        yield from measure_pages(settings)
    if "respond" in titles:
        yield from measure_responder(settings)


def measure_spend(tables: Path) -> Figures:
    """Sum the whole spend with DuckDB alone, as an analyst would."""
    files = [*map(str, tables.glob("model_calls/*/*.parquet"))]
    with duckdb.connect() as database:
        began = time.process_time()
        database.sql(_SPEND.format(f"read_parquet({files})")).fetchall()
        yield "spend in the tables", time.process_time() - began, f"of CPU, {len(files):,} files"


def measure_pages(settings: Mapping[str, str]) -> Figures:
    """Time the first view of each page on a new server. The flag's page waits for its readout."""
    port = free_port()

    def read(path: str) -> str:
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}{path}", timeout=_TIMEOUT_S) as answer:
            return str(answer.read().decode())
        return ""

    with running(settings) as programs:
        programs.start("evidence_pipeline", "serve", "--port", str(port))
        until(lambda: read("/healthz"), _TIMEOUT_S, "the server")
        for path in _PAGES:
            began = time.monotonic()
            if path == f"/{FLAG}":
                until(lambda: '"flag_key"' in read(f"/api/readouts/{FLAG}"), _TIMEOUT_S, "the readout")
            until(lambda: read(path), _TIMEOUT_S, path)  # noqa: B023 - it is called at once
            yield f"page {path}", time.monotonic() - began, "of waiting"

        programs.terminate()
        [usage] = programs.wait()
        yield "serve, for these pages", usage.cpu, f"of CPU, {usage.peak / 2**20:,.0f} MB"


def measure_responder(settings: Mapping[str, str]) -> Figures:
    """Run a new responder until its child process has computed a readout, and rests."""

    def has_finished(responder: int) -> bool:
        before = cpu_of_children(responder)
        time.sleep(_REST_S)
        return before > _MIN_READOUT_S and cpu_of_children(responder) - before < _REST_S / 100

    with running(settings) as programs:
        programs.start("evidence_pipeline", "respond")
        responder = until(lambda: child_of(programs.processes[0].pid), _TIMEOUT_S, "the responder")
        until(lambda: has_finished(responder), _TIMEOUT_S, "the responder's readout")
        seconds = cpu_with_children(responder)
        programs.terminate()
        programs.wait()
        yield "respond, for a readout", seconds, "of CPU"


if __name__ == "__main__":
    main()
