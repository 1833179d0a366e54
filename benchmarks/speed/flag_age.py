"""Compares the cost of everyday work on a young and on an old flag, in a directory and on a bucket of MinIO.

python -m benchmarks.speed.flag_age [--weeks 2 52] [--users 5000] [--minutes 4] [--finished]
"""
# ruff: noqa: S608 - the queries are our own

import argparse
import os
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.request import urlopen

from benchmarks.harness.buckets import BucketMeter, copy_in_bucket
from benchmarks.harness.testbed import Usage, run_evidence, running, start_testbed
from benchmarks.workloads.weekly_releases import FLAG, AgingFlag
from contracts.wire.columns import KINDS
from tests.support.ports import free_port

_REQUESTS_PER_S: Final = 20
_EXIT_CODES: Final = (0, 6, 7)  # `release wait` may need a person, or time out

Commands = Mapping[str, Sequence[str]]


def main() -> None:
    """Build a lake for each number of weeks, and print a line for each measurement."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.flag_age", description=__doc__.split("\n")[0])
    parser.add_argument("--weeks", type=int, nargs="+", default=[2, 52])
    parser.add_argument("--users", type=int, default=5_000)
    parser.add_argument("--minutes", type=float, default=4, help="of live traffic")
    parser.add_argument("--finished", action="store_true", help="only the first week has a release")
    options = parser.parse_args()

    with start_testbed() as testbed:
        for weeks in options.weeks:
            home = testbed.home / f"weeks-{weeks}"
            settings = {f"EVIDENCE_{kind.upper()}S_TOPIC": f"{home.name}-{kind}s" for kind in (*KINDS, "signal")}
            settings |= {"EVIDENCE_FLAGS": str(home / "flags"), "EVIDENCE_LAKE": str(home / "lake")}
            settings |= {"EVIDENCE_BOOTSTRAP_SERVERS": testbed.broker.bootstrap, "EVIDENCE_GROUP": home.name}
            flag = AgingFlag(settings | {"EVIDENCE_WEB_PORT": "0"}, options.users)
            flag.play(weeks, releases=1 if options.finished else weeks)

            print(f"after {weeks} weeks", flush=True)
            measure_live(flag, options.minutes)
            measure_commands(flag, everyday_commands(flag))
            measure_all_days(flag)
            measure_bucket(flag)

            print(f"after {weeks} weeks, with events without a flag", flush=True)
            flag.publish_flagless(weeks)
            flag.work()
            measure_commands(flag, everyday_commands(flag))


def everyday_commands(flag: AgingFlag) -> Commands:
    """Return the commands whose cost should not depend on the flag's age."""
    planned = flag.planned()
    keys = [*dict.fromkeys(step.experiment_key for step in planned.records)]
    count = f"SELECT variation, count(*) FROM {{}}_{FLAG} WHERE experiment_key = '{keys[-1]}' GROUP BY 1"
    commands = {
        "readout": ["readout", FLAG],
        "past readout": ["readout", FLAG, "--experiment", str(keys[len(keys) // 2 - 1])],
        "release status": ["release", "status", FLAG],
        "release wait": ["release", "wait", FLAG, "--timeout", "0s"],
        "one comparison": ["query", count.format("comparison")],
        "units of one test": ["query", count.format("units")],
        "unit": ["unit", "user_00000001"],
        "open facts": ["query", "SELECT count(*) FROM live_facts WHERE NOT is_final"],
    }
    return (
        commands
        if planned.step_log.finish
        else commands | {"release advance": ["release", "advance", FLAG, "-y", "--why=test"]}
    )


def measure_commands(flag: AgingFlag, commands: Commands) -> None:
    """Run each command on a copy of the lake, since one of them approves a step."""
    lake = Path(flag.settings["EVIDENCE_LAKE"])
    with TemporaryDirectory(dir=lake.parent) as folder:
        copy = shutil.copytree(lake, f"{folder}/lake", copy_function=os.link)
        for title, arguments in commands.items():
            _print_usage(title, _run({**flag.settings, "EVIDENCE_LAKE": copy}, arguments))


def measure_all_days(flag: AgingFlag) -> None:
    """Measure what reads all days."""
    count = f"SELECT variation, count(*) FROM units_{FLAG} GROUP BY 1"
    _print_usage("all units", _run(flag.settings, ["query", count]))


def measure_live(flag: AgingFlag, minutes: float) -> None:
    """Run worker, responder and server under live traffic, and open the flag's page once a minute."""
    port = free_port()
    commands = [["worker"], ["respond"], ["serve", "--port", str(port)]]
    with running(flag.settings) as programs:
        for arguments in commands:
            programs.start("evidence_pipeline", *arguments)
        began = time.monotonic()
        for second in range(round(60 * minutes)):
            flag.publish_requests(_REQUESTS_PER_S)
            time.sleep(max(began + second + 1 - time.monotonic(), 0))
            if second % 60 == 30:
                urlopen(f"http://127.0.0.1:{port}/{FLAG}", timeout=120).close()

        programs.terminate()
        for arguments, usage in zip(commands, programs.wait(), strict=True):
            _print_usage(f"live {arguments[0]}", usage)


def measure_bucket(flag: AgingFlag) -> None:
    """Copy the lake to a bucket, and count each command's requests and downloaded bytes."""
    with copy_in_bucket(Path(flag.settings["EVIDENCE_LAKE"])) as minio:
        on_bucket = replace(flag, settings={**flag.settings, "EVIDENCE_LAKE": minio.lake})
        on_bucket.work()

        meter = BucketMeter(minio)
        for title, arguments in everyday_commands(flag).items():
            _run(on_bucket.settings, arguments)
            print(f"  {title:18} {meter.read()}", flush=True)


def _run(settings: Mapping[str, str], arguments: Sequence[str]) -> Usage:
    return run_evidence(settings, *arguments, exit_codes=_EXIT_CODES)


def _print_usage(title: str, usage: Usage) -> None:
    print(f"  {title:18} {usage.cpu:7.1f} s of CPU {usage.peak / 2**20:6.0f} MB", flush=True)


if __name__ == "__main__":
    main()
