"""Gives the checkout and an earlier commit the same inputs, and prints the results that differ; exits 1 if any do."""

import argparse
import json
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from benchmarks.versions.differences import Difference, Results, differences
from benchmarks.versions.flag_history import FlagHistory
from benchmarks.versions.history import compare_history
from benchmarks.versions.installation import CHECKOUT, Installation, install
from benchmarks.versions.manual import compare_manual
from benchmarks.versions.releases import compare_releases
from benchmarks.versions.report import report
from benchmarks.versions.session import new_session

FOLDER: Final = CHECKOUT.sources / "build" / "compare"
INPUTS: Final = ("history", "manual", "releases")


def main() -> None:
    options = _options()
    earlier = install(options.commit, FOLDER)

    has_changes = False
    for title, results in _comparisons(earlier, options.only, range(options.releases)):
        found = _collect(results, FOLDER / f"{title.replace(' ', '-')}.jsonl")
        print("\n".join(report(title, len(found), [difference for one in found for difference in one])), flush=True)
        has_changes |= any(not difference.is_new_field for one in found for difference in one)

    print(f"All results of both versions are in {FOLDER}/*.jsonl.")
    sys.exit(has_changes)


def _comparisons(earlier: Installation, inputs: list[str], seeds: range) -> Iterator[tuple[str, Iterable[Results]]]:
    """Yield each comparison with its title. Its results must be consumed before the next one begins."""
    if "history" in inputs:
        with new_session(earlier, CHECKOUT) as session:
            yield "a flag by hand", compare_history(session, FlagHistory(int(time.time()), has_plan=False))
        with new_session(earlier, CHECKOUT) as session:
            yield "a flag with a plan", compare_history(session, FlagHistory(int(time.time()), has_plan=True))
            if "manual" in inputs:
                yield "the manual", compare_manual(session, earlier)
    if "releases" in inputs:
        yield "simulated releases", compare_releases(earlier, seeds)


def _collect(results: Iterable[Results], file: Path) -> list[list[Difference]]:
    """Return the differences of each pair of results, and save the pairs."""
    found = []
    with file.open("w", encoding="utf-8") as lines:
        for pair in results:
            print(json.dumps(pair._asdict()), file=lines, flush=True)
            found.append([*differences(pair)])
    return found


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.add_argument("commit", help="a commit, tag or branch")
    parser.add_argument("--releases", type=int, default=200, help="how many to simulate (default: %(default)s)")
    parser.add_argument("--only", nargs="+", choices=INPUTS, default=INPUTS, help="the inputs (default: all)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
