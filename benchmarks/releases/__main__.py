"""Simulates whole releases, and prints how often the readout misleads an owner who follows it.

`--seed` replays one release with its daily readouts.
"""

import argparse
import multiprocessing
import os
import sys
from functools import partial
from pathlib import Path

from benchmarks.releases.calls import Values, read_tails
from benchmarks.releases.figures import Grades, grade, table
from benchmarks.releases.release import play_seed
from benchmarks.releases.replay import describe


def main() -> None:
    options = _options()
    if options.seed is not None:
        print("\n".join(describe(play_seed(options.seed, options.tails, options.keep))))
        return

    seeds = range(options.first_seed, options.first_seed + options.releases)
    grades_by_seed: dict[int, Grades] = {}
    # Spawned, because DuckDB and Arrow have threads that a fork would lose.
    with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
        for history in pool.imap_unordered(partial(play_seed, tails=options.tails, keep=options.keep), seeds):
            grades_by_seed[history.scenario.seed] = grade(history)
            if sys.stderr.isatty():
                print(f"{len(grades_by_seed)} of {len(seeds)} releases", end="\r", file=sys.stderr)
    print("\n".join(table(grades_by_seed)))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.releases", description=__doc__)
    parser.add_argument("--releases", type=int, default=400, help="how many to play (default: %(default)s)")
    parser.add_argument("--first-seed", type=int, default=0, help="seed of the first one (default: %(default)s)")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="default: one per core")
    parser.add_argument("--seed", type=int, help="replay only this release, with the same --tails as before")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep lakes and readouts in FOLDER/SEED")
    parser.add_argument("--tails", type=_tails, metavar="CSV:COLUMN", help="draw costs and latencies from a file")
    options = parser.parse_args()
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists; name a new folder")
    return options


def _tails(argument: str) -> Values:
    file, _, column = argument.rpartition(":")
    if not file:
        raise argparse.ArgumentTypeError("name a file and its column, such as calls.csv:tokens")
    try:
        return read_tails(Path(file), column)
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None


if __name__ == "__main__":
    main()
