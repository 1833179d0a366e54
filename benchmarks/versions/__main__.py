"""Gives the checkout and an earlier commit the same inputs, and prints the results that differ; exits 1 if any do."""

import argparse
import json
import sys
from collections.abc import Iterable
from typing import Final

from benchmarks.versions.differences import Results
from benchmarks.versions.history import compare_history
from benchmarks.versions.installation import CHECKOUT, install
from benchmarks.versions.manual import compare_manual
from benchmarks.versions.releases import compare_releases
from benchmarks.versions.report import Report
from benchmarks.versions.services import compare_services
from benchmarks.versions.session import new_session

FOLDER: Final = CHECKOUT.sources / "build" / "compare"


def main() -> None:
    options = _options()
    earlier = install(options.commit, FOLDER)

    reports = []
    if options.only in {None, "commands"}:
        with new_session(earlier, CHECKOUT) as session:
            reports.append(_report("A flag by hand", compare_history(session, has_plan=False)))
        with new_session(earlier, CHECKOUT) as session:
            reports.append(_report("A flag with a plan", compare_history(session, has_plan=True)))
            reports.append(_report("The manual", compare_manual(session, earlier)))
    if options.only in {None, "services"}:
        reports.append(_report("Ordinary services", compare_services(earlier, range(options.services))))
    if options.only in {None, "releases"}:
        reports.append(_report("Simulated releases", compare_releases(earlier, range(options.releases))))

    print(f"All results of both versions are in {FOLDER}/*.jsonl.")
    sys.exit(any(report.changes or report.additions for report in reports))


def _report(title: str, results: Iterable[Results]) -> Report:
    """Save the results as they come, then print and return their report."""
    report = Report(title)
    with (FOLDER / f"{title.lower().replace(' ', '-')}.jsonl").open("w", encoding="utf-8") as file:
        for pair in results:
            print(json.dumps(pair._asdict()), file=file, flush=True)
            report.add(pair)
    print(*report.lines(), "", sep="\n", flush=True)
    return report


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.add_argument("commit", help="a commit, tag or branch")
    parser.add_argument("--releases", type=int, default=200, help="how many to simulate (default: %(default)s)")
    parser.add_argument("--services", type=int, default=12, help="how many to generate (default: %(default)s)")
    parser.add_argument("--only", choices=("commands", "services", "releases"), help="one kind of input")
    return parser.parse_args()


if __name__ == "__main__":
    main()
