"""Measures time and memory of a readout of a million open units, and of ten million facts.

python -m benchmarks.readout_size [--keep FOLDER]

Both lakes have the example flag, with two attributes, and are filled through real checkpoints.
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np

from benchmarks.open_events import CONTRACT, START, TOPICS, open_events
from benchmarks.open_units import A_PART, freeze, open_writer
from contracts.durations import DAY
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage

LAKES: Final = {"open units": (1_000_000, 1), "facts": (10_000_000, 14)}
"""Units, and the days over which they enter."""


def main(folder: Path) -> None:
    """Print a line for each lake; fill those that the folder does not have."""
    for name, (units, days) in LAKES.items():
        lake = folder / name.replace(" ", "-")
        if not lake.exists():
            fill(lake, units, days, closes=name == "facts")

        command = [sys.executable, "-m", "evidence_pipeline", "readout", CONTRACT.flag_key]
        began = time.monotonic()
        with subprocess.Popen(command, env=os.environ | {"EVIDENCE_LAKE": str(lake)}, stdout=subprocess.DEVNULL) as run:
            _, status, usage = os.wait4(run.pid, 0)
        assert status == 0
        wall = time.monotonic() - began
        cpu = usage.ru_utime + usage.ru_stime
        print(f"{units:,} {name}: {wall:.1f} s, {cpu:.1f} s CPU, {usage.ru_maxrss * 1024 / 1e6:,.0f} MB", flush=True)


def fill(lake: Path, units: int, days: int, *, closes: bool) -> None:
    """Write a lake with so many units; with `closes`, all their windows are closed at the end."""
    lake.mkdir(parents=True)
    open_lake(open_storage(str(lake)), lambda: "lake")
    writer = open_writer(lake)
    offsets = dict.fromkeys(TOPICS.values(), 0)
    for first in range(0, units, A_PART):
        numbers = np.arange(first, min(first + A_PART, units))
        exposed = START + numbers * (days * DAY // units)
        before = dict(offsets)
        events = open_events(numbers, exposed, offsets)
        unsaved = freeze(events, before, offsets, int(exposed[-1]))
        is_last = first + A_PART >= units
        writer.base = writer.checkpointer.checkpoint(
            writer.base, unsaved, "everything" if closes and is_last else "due"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, help="Keep the lakes in this folder, for further runs.")
    with TemporaryDirectory(prefix="readout-size-") as scratch:
        main(parser.parse_args().keep or Path(scratch))
