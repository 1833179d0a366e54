"""Measures `evidence import --local` on an unsorted CSV file: `python -m benchmarks.speed.importing [ROWS]`."""

import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path


def write_tickets(path: Path, rows: int) -> None:
    """Write one row per unit, with three metrics, over two weeks."""
    chance = random.Random(7)  # noqa: S311 - synthetic
    with path.open("w") as file:
        print("ticket,time,variation,solved,cost,latency_ms", file=file)
        for number in range(rows):
            at = datetime(2026, 6, 8, tzinfo=UTC) + timedelta(seconds=chance.randrange(14 * 86_400))
            variation = chance.choice(["control", "candidate"])
            values = f"{chance.randrange(2)},{chance.lognormvariate(-4, 0.3):.4f},{chance.lognormvariate(7, 0.3):.0f}"
            print(f"T-{number},{at:%Y-%m-%dT%H:%M:%SZ},{variation},{values}", file=file)


def main(rows: int) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("EVIDENCE_")}
    command = [Path(sys.executable).with_name("evidence"), "import", "--local", "tickets.csv"]
    with tempfile.TemporaryDirectory() as folder:
        write_tickets(Path(folder) / "tickets.csv", rows)
        began = time.monotonic()
        subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
        seconds = time.monotonic() - began

    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_seconds = usage.ru_utime + usage.ru_stime
    print(f"{rows:,} rows: {seconds:.0f} s, {cpu_seconds:.0f} s of CPU time, {usage.ru_maxrss / 1024:.0f} MiB")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
