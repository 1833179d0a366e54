"""Measures what a flag of 2 events per second pays for a large neighbour, on MinIO with default settings.

The traffic is that of `third_day`. The small flag runs alone first, and then beside RATE events per second. With
`--minutes`, workers and a responder then start under live traffic, and a third flag's canary is approved.
`50 --hours 72 --partitions 12` has closed and compacted days.

python -m benchmarks.speed.neighbours [RATE] [--partitions 48] [--hours 4] [--workers 4] [--minutes 0]
"""

import argparse
import json
import os
import re
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from benchmarks.harness.testbed import Run, Testbed, child_of, cpu_seconds, run_evidence, running, start_testbed
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY, MODELS, flag_file
from benchmarks.workloads.stream import PLAIN, VARIATIONS, Stream
from runtime.clock import Clock
from sinks.health_reader import HealthReader
from sinks.storage import open_storage
from tests.support.lake.object_stores import Minio, minio_server

_QUESTIONS: Final = {
    "readout": ("readout", "small"),
    "`events_once`": ("query", "SELECT sum(values['estimatedCost']) FROM events_once WHERE flag_key = 'small'"),
    "`live_facts`": ("query", "SELECT variation, count(*) FROM live_facts WHERE flag_key = 'small' GROUP BY ALL"),
    "backtest": ("backtest", "small"),
}


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.neighbours", description=description)
    parser.add_argument("rate", nargs="?", type=int, default=2_000, help="the large flag's events per second")
    parser.add_argument("--partitions", type=int, default=48)
    parser.add_argument("--hours", type=float, default=4, help="of history")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--minutes", type=float, default=0, help="of live traffic")
    options = parser.parse_args()

    with start_testbed() as testbed, minio_server(testbed.home / "minio") as minio:
        os.environ.update(minio.environment, AWS_EC2_METADATA_DISABLED="true")
        alone = _measure(testbed, minio, {"small": 2}, options)
        beside = _measure(testbed, minio, {"large": options.rate, "small": 2}, options)

    print(f"| the small flag | alone | beside {options.rate:,} events per second |\n|---|---:|---:|")
    for name, result in beside.items():
        print(f"| {name} | {alone.get(name, '')} | {result} |")


def _measure(testbed: Testbed, minio: Minio, rates: Mapping[str, int], options: argparse.Namespace) -> dict[str, str]:
    """Build a lake of these flags, the largest first, and return a column of the table."""
    name = "-".join(rates)
    since = time.time() - options.hours * 3_600
    settings = testbed.prepare(name, _flag_files([*rates], since), (), partitions=options.partitions)
    settings |= {"EVIDENCE_LAKE": f"{minio.lake}-{name}", "EVIDENCE_GROUP": name, "EVIDENCE_WEB_PORT": "0"}
    visits = [Visits(settings, rate, since, flag_key) for flag_key, rate in rates.items()]

    Visits.catch_up(*visits)
    results = {"the worker's backlog": f"{run_evidence(settings, 'worker', '--stop-at-end').cpu:,.0f} s"}
    for question, arguments in _QUESTIONS.items():
        before = _written_bytes(minio)
        usage = run_evidence(settings, *arguments)
        results[question] = f"{usage.cpu:.1f} s, {(_written_bytes(minio) - before) / 1e6:,.0f} MB"

    if options.minutes:
        Visits.catch_up(*visits)
        run_evidence(settings, "worker", "--stop-at-end")
        Visits.catch_up(*visits)
        with running(settings) as programs:
            _write_flagd_file(programs.home / "flagd.json", [*rates])
            results |= _measure_live(programs, visits, options)
    return results


def _measure_live(programs: Run, visits: Sequence[Visits], options: argparse.Namespace) -> dict[str, str]:
    """Start the deployment, and approve the canary of the flag `new`."""
    flagd = programs.home / "flagd.json"
    for _ in range(options.workers):
        programs.start("evidence_pipeline", "worker")
    programs.start("evidence_pipeline", "respond", "--apply", "--service", "flagd", "--url", str(flagd))
    programs.start("evidence_pipeline", "release", "advance", "new", "--why", "a benchmark", "--yes")

    reader = HealthReader(open_storage(programs.settings["EVIDENCE_LAKE"]))
    results: dict[str, str] = {}
    alarms = set[str]()
    began = time.monotonic()
    while (seconds := time.monotonic() - began) < options.minutes * 60:
        health = reader.read(Clock().now())
        alarms.update(problem.flag_key for problem in health.problems if problem.link == "rules")
        for flag_key in filter(lambda key: health.flags[key].is_active, health.flags):
            results.setdefault(f"the rules of `{flag_key}` are active after", f"{seconds:.0f} s")
        if json.loads(flagd.read_text())["flags"]["new"].get("targeting"):
            results.setdefault("the canary of `new` begins after", f"{seconds:.0f} s")
        visits[0].go_on(5, *visits[1:])

    *workers, responder = (cpu_seconds(child_of(process.pid)) / seconds for process in programs.processes[:-1])
    return results | {
        "flags whose rules were late": ", ".join(sorted(alarms)) or "none",
        "each worker, of a core": ", ".join(f"{share:.0%}" for share in sorted(workers)),
        "the responder without its readouts, of a core": f"{responder:.0%}",
    }


def _flag_files(tested: Sequence[str], since: float) -> Stream:
    """Return the file of `evidence init` for the flag `new`, and for flags whose A/B test began before `since`."""
    [planned] = flag_file().flags.values()
    states = f"states: [{{state: ab, from: {datetime.fromtimestamp(since - 600, UTC):%Y-%m-%dT%H:%M:%SZ}}}]"
    texts = dict.fromkeys(tested, re.sub(r"release: \{.*\}", states, planned)) | {"new": planned}
    return Stream(PLAIN, 0, {f"{key}.yaml": text.replace(FLAG_KEY, key) for key, text in texts.items()})


def _write_flagd_file(path: Path, tested: Sequence[str]) -> None:
    off = {"state": "ENABLED", "variants": dict(zip(VARIATIONS, MODELS, strict=True)), "defaultVariant": "control"}
    split = off | {"targeting": {"fractional": [[name, 50] for name in VARIATIONS]}}
    path.write_text(json.dumps({"flags": dict.fromkeys(tested, split) | {"new": off}}))


def _written_bytes(minio: Minio) -> int:
    """Return what MinIO has written. While nobody uploads, that grows by what readers download."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{minio.process.pid}/io").read_text().splitlines())
    return int(counters["wchar"])


if __name__ == "__main__":
    main()
