"""Prints the scorecard of the default rollback rules, and their false alarms over two weeks.

`python -m benchmarks.error_rates.canaries` prints the tables in benchmarks/error-rates.md.
"""

import argparse
import zlib
from collections.abc import Mapping
from typing import Final

import numpy as np

from benchmarks.error_rates.canaries.play import Rollback, play, play_healthy_release
from benchmarks.error_rates.canaries.scenarios import HARMLESS, HARMS, SERVICES, Scenario

_HARM_SECONDS: Final = 1_500
_HARMLESS_SECONDS: Final = 600


def _print_table(scenarios: Mapping[str, Scenario], seeds: range, *, is_harm: bool) -> None:
    print(f"| {'harm' if is_harm else 'harmless'} | {' | '.join(SERVICES)} |\n|---|{'---:|' * len(SERVICES)}")
    runs = 0
    wrong = 0
    for name, scenario in scenarios.items():
        cells = []
        for size, service in SERVICES.items():
            if scenario.needs_control and service.candidate_share == 1:
                cells.append("")
                continue
            generators = [np.random.default_rng([seed, zlib.crc32(f"{name} {size}".encode())]) for seed in seeds]
            rollbacks = [
                play(scenario, service, rng, _HARM_SECONDS if is_harm else _HARMLESS_SECONDS) for rng in generators
            ]
            errors = sum(
                not (rollback and rollback.is_in_time) if is_harm else bool(rollback) for rollback in rollbacks
            )
            cells.append(_describe(rollbacks) + f" **{errors} wrong**" * bool(errors))
            runs += len(rollbacks)
            wrong += errors
        print(f"| {name} | {' | '.join(cells)} |", flush=True)
    print(
        f"\n{wrong} of {runs} {'harms were stopped late or never' if is_harm else 'harmless runs were rolled back'}.\n"
    )


def _describe(rollbacks: list[Rollback | None]) -> str:
    """Return the median delay and number of harmed requests."""
    figures = [(rollback.seconds, rollback.harmed) for rollback in rollbacks if rollback]
    if not figures:
        return "–"
    seconds, harmed = np.median(figures, axis=0)
    return f"{seconds:.0f} s, {harmed:.0f}"


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--releases", type=int, default=200)
    parser.add_argument("--only", default="", help="play only the scenarios with this text in their name")
    options = parser.parse_args()
    for scenarios in (HARMS, HARMLESS) if options.seeds else ():
        chosen = {name: scenario for name, scenario in scenarios.items() if options.only in name}
        _print_table(chosen, range(options.seeds), is_harm=scenarios is HARMS)

    rolled_back = 0
    for seed in range(options.releases):
        if signals := play_healthy_release(np.random.default_rng(seed)):
            print(f"Release {seed}, {signals[0].rule}: {signals[0].summary}", flush=True)
            rolled_back += 1
    print(f"{rolled_back} of {options.releases} healthy releases of 14 days were rolled back.")


if __name__ == "__main__":
    _main()
