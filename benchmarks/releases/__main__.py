"""Simulates whole releases, and prints how often the readout misleads an owner who follows it.

`--seed` replays one release with its daily readouts. With `--results`, a run can be stopped, summed up and continued.
"""

import argparse
import json
import multiprocessing
import os
import sys
from functools import partial
from pathlib import Path

from benchmarks.releases.calls import Values, read_tails
from benchmarks.releases.figures import FIGURES, Grades, grade, table
from benchmarks.releases.release import play_seed
from benchmarks.releases.replay import describe
from benchmarks.releases.scenario import draw_scenario


def main() -> None:
    options = _options()
    if options.seed is not None:
        print("\n".join(describe(play_seed(options.seed, options.tails, options.keep))))
        return

    grades_by_seed = _read_results(options.results) if options.results else {}
    wanted = range(options.first_seed, options.first_seed + options.releases)
    seeds = [seed for seed in wanted if seed not in grades_by_seed and _counts_for(seed, options.only)]
    # Spawned, because DuckDB and Arrow have threads that a fork would lose.
    with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
        histories = pool.imap_unordered(partial(play_seed, tails=options.tails, keep=options.keep), seeds)
        for number, history in enumerate(histories, 1):
            seed = history.scenario.seed
            grades_by_seed[seed] = grade(history)
            if options.results:
                with options.results.open("a", encoding="utf-8") as file:
                    print(json.dumps({"seed": seed, "is_wrong": grades_by_seed[seed]}), file=file)
            if sys.stderr.isatty():
                print(f"{number} of {len(seeds)} releases", end="\r", file=sys.stderr)
    print("\n".join([*table(grades_by_seed), "", f"{len(grades_by_seed):,} releases"]))


def _counts_for(seed: int, title: str) -> bool:
    scenario = draw_scenario(seed)
    return not title or any(title in figure.title and figure.applies(scenario) for figure in FIGURES)


def _read_results(file: Path) -> dict[int, Grades]:
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return {result["seed"]: result["is_wrong"] for result in map(json.loads, lines)}


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.releases", description=__doc__)
    parser.add_argument("--releases", type=int, default=1_000, help="how many to play (default: %(default)s)")
    parser.add_argument("--first-seed", type=int, default=0, help="seed of the first one (default: %(default)s)")
    parser.add_argument("--only", default="", metavar="TEXT", help="skip releases that count for no row with TEXT")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="default: one per core")
    parser.add_argument("--seed", type=int, help="replay only this release, with the same --tails as before")
    parser.add_argument("--results", type=Path, metavar="FILE", help="add each result to FILE, and count those in it")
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
