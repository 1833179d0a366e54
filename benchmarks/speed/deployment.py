"""Measures what `worker`, `respond` and `serve` cost together on one bucket of MinIO, with default settings.

Five flags with rollback rules have eight days of history. Then come 100 live events per second, and someone opens the
overview once a minute. The measurement begins once all processes have their first readouts.

python -m benchmarks.speed.deployment [--partitions 12] [--events 1000000] [--minutes 20]
"""

import argparse
import os
import re
import time
from collections import Counter
from pathlib import Path

from benchmarks.harness.testbed import cpu_seconds, start_testbed
from tests.support.chaos.shipped import Processes, Product, flag_file
from tests.support.deployment.deployment import Deployment
from tests.support.http_requests import get
from tests.support.lake.object_stores import minio_server
from tests.support.ports import free_port
from tests.support.waiting import until

HEAD = """\
| partitions | events of history | requests per minute | MB downloaded per minute | CPU, % of a core | $ per month |
|---:|---:|---:|---:|---:|---:|"""

PRICES = {"put": 5e-6, "copy": 5e-6, "list": 5e-6, "get": 0.4e-6, "head": 0.4e-6}
"""US dollars per request to S3 in us-east-1."""

FLAGS = [f"chat{number}" for number in range(5)]
DEFAULTS = {"session_timeout": "15s", "checkpoint_interval": "60s", "close_interval": "1h"}
MONTH_MINUTES = 30 * 24 * 60


def main() -> None:
    """Print a row of the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.deployment", description=__doc__.split("\n")[0])
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--minutes", type=int, default=20)
    options = parser.parse_args()

    with start_testbed() as testbed, minio_server(testbed.home / "minio") as minio:
        os.environ.update(minio.environment)
        layout = {"partitions": options.partitions, "flag": flag_file("any", "7d"), "lake": minio.lake}
        deployment = Deployment.make(testbed.broker.bootstrap, testbed.home / "home", **layout, **DEFAULTS)
        usage = _measure(deployment, minio, options)

    cpu = {name: round(100 * usage[name] / 60, 1) for name in ("worker", "respond", "serve")}
    print(f"% of a core: {cpu}\n{HEAD}")
    print(
        f"| {options.partitions} | {options.events:,} | {usage['requests']:,.0f} | {usage['bytes'] / 1e6:.1f} "
        f"| {sum(cpu.values()):.0f} | {usage['dollars'] * MONTH_MINUTES:.0f} |"
    )


def _measure(deployment, minio, options):
    """Return what was used per minute."""
    product, port = Product(deployment, FLAGS, "7d", users=options.events // 20), free_port()
    product.serve(options.events // 2, time.time() - 8 * 86_400, time.time())
    commands = {"worker": ["worker"], "respond": ["respond"], "serve": ["serve", "--port", str(port)]}
    with Processes(deployment, commands | {"backfill": ["worker", "--stop-at-end"]}) as processes:
        processes.start("backfill")
        assert processes.running.pop("backfill").wait() == 0, processes.log("backfill")
        for name in commands:
            processes.start(name)

        with product.serving(rate=50):
            time.sleep(120)
            overview = f"http://127.0.0.1:{port}/api/overview"
            until(lambda: "pending" not in get(overview).text or time.sleep(5), 1_800, "the first readouts")
            until(lambda: _is_idle(processes.running["respond"]), 1_800, "the responder's first readouts")
            before, began = read_usage(processes, minio), time.monotonic()
            for _ in range(options.minutes):
                assert get(f"http://127.0.0.1:{port}/").status == 200
                time.sleep(60)
            processes.check()
            minutes = (time.monotonic() - began) / 60
            return {name: (total - before[name]) / minutes for name, total in read_usage(processes, minio).items()}


def _is_idle(responder):
    """Return whether the responder's child process, which computes its readouts, has rested for five seconds."""
    before = cpu_of_children(responder.pid)
    time.sleep(5)
    return cpu_of_children(responder.pid) - before < 0.1


def children_of(pid: int) -> list[int]:
    return [int(child) for file in Path(f"/proc/{pid}").glob("task/*/children") for child in file.read_text().split()]


def cpu_with_children(pid: int) -> float:
    return cpu_seconds(pid) + cpu_of_children(pid)


def cpu_of_children(pid: int) -> float:
    """Return the CPU seconds of a process's running and finished children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    finished = sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")
    return finished + sum(map(cpu_seconds, children_of(pid)))


def read_usage(processes, minio):
    """Return the totals so far: of the bucket, and the CPU seconds of each process with its children."""
    usage = Counter()
    page = get(f"{minio.endpoint}/minio/v2/metrics/cluster").text
    for api, count in re.findall(r'^minio_s3_requests_total\{api="(\w+)".* (\S+)$', page, re.MULTILINE):
        usage["requests"] += float(count)
        usage["dollars"] += float(count) * sum(price for kind, price in PRICES.items() if api.startswith(kind))
    usage["bytes"] = float(re.search(r"^minio_s3_traffic_sent_bytes.* (\S+)$", page, re.MULTILINE)[1])
    for name, process in processes.running.items():
        usage[name] = cpu_with_children(process.pid)
    return usage


if __name__ == "__main__":
    main()
