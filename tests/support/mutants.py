"""Runs mutmut on a seeded sample of its mutants, and shows the mutants that the tests miss.

`[tool.mutmut]` in pyproject.toml names the code and the tests.
"""

import argparse
import os
import random
import subprocess
import sys
from typing import Final

from tests.support import ROOT

_MUTMUT: Final = ROOT / "build/mutmut/bin/mutmut"
_CAUGHT: Final = frozenset({"killed", "timeout", "segfault"})
_CHEAP_MUTANT: Final = "pipeline.join.copy_barrier.*__init____mutmut_1"


def _statuses() -> dict[str, str]:
    """Return the last result of every mutant, by name."""
    lines = subprocess.check_output([_MUTMUT, "results", "--all", "true"], text=True).splitlines()
    return dict(line.strip().split(": ") for line in lines)


def _run(*mutants: str) -> None:
    processes = os.environ.get("MUTANT_PROCESSES", str(os.cpu_count()))
    environment = os.environ | {"HYPOTHESIS_PROFILE": "mutants"}
    subprocess.run([_MUTMUT, "run", "--max-children", processes, *mutants], env=environment, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sample", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    options = parser.parse_args()
    if options.sample < 1:
        parser.error("--sample must be at least 1")

    _run(_CHEAP_MUTANT)  # mutmut creates its mutants only as part of a run
    names = sorted(_statuses())
    sample = random.Random(options.seed).sample(names, min(options.sample, len(names)))  # noqa: S311
    _run(*sample)

    statuses = _statuses()
    missed = sorted(name for name in sample if statuses[name] not in _CAUGHT)
    for name in missed:
        subprocess.run([_MUTMUT, "show", name], check=True)
    sys.stdout.write(
        f"The tests caught {len(sample) - len(missed)} of {len(sample)} mutants, drawn from {len(names):,}.\n"
        f"To repeat this run: make mutants SEED={options.seed} SAMPLE={options.sample}\n"
    )


if __name__ == "__main__":
    main()
