"""Compares the cost of everyday commands after 2 and after 52 weekly releases of one flag. It needs no broker.

python -m benchmarks.flag_age [--weeks 2 52] [--calls 500]
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.readout.releases import Play

_COMMANDS: Final = {
    "readout": ["readout", "route"],
    "past readout": ["readout", "route", "--experiment", "week0"],
    "unit": ["unit", "u1"],
    "one comparison": ["query", "SELECT count(*) FROM comparison_route WHERE experiment_key = 'week1'"],
    "all units": ["query", "SELECT count(*) FROM units_route"],
    "first export": ["export", "results", "--to", "results", "--calls", "daily"],
}


def main() -> None:
    """Build a lake for each number of weeks, and print the CPU time and peak memory of each command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weeks", type=int, nargs="+", default=[2, 52])
    parser.add_argument("--calls", type=int, default=500, help="calls per week")
    options = parser.parse_args()

    for weeks in options.weeks:
        with TemporaryDirectory() as folder:
            _build_lake(Path(folder, "lake"), weeks, options.calls)
            for title, arguments in _COMMANDS.items():
                print(f"{weeks:3} weeks  {title:15} {_measure(Path(folder), arguments)}", flush=True)


def _build_lake(root: Path, weeks: int, calls: int) -> None:
    play = Play(root, key="week0", states=[("ab", -7 * weeks)])
    for week in range(weeks):
        start = 7 * (week - weeks)
        if week:
            play.edit(key=f"week{week}", states=[("ab", start)])
        play.traffic(start, start + 7, calls)
    play.work()


def _measure(folder: Path, arguments: list[str]) -> str:
    usage_file = folder / "usage.json"
    command = [sys.executable, Path(__file__).with_name("measure.py"), usage_file, "evidence_pipeline", *arguments]
    environment = os.environ | {"EVIDENCE_LAKE": str(folder / "lake")}
    subprocess.run([*map(str, command)], cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=True)

    usage = json.loads(usage_file.read_text())
    if usage["exit"]:
        sys.exit(f"evidence {arguments[0]} has failed")
    return f"{usage['cpu']:5.1f} s {usage['peak'] / 2**20:5.0f} MB"


if __name__ == "__main__":
    main()
