"""Simulates offline gates: how often a candidate passes that is worse by exactly its margin, and one that is equal.

python -m benchmarks.gate [GATES]
"""

import sys

import numpy as np

from contracts.flag_files import GateScore
from readout.gate.scores import PairedScore

SIZES = (20, 100, 500, 2_000)
QUALITY = GateScore.model_validate({"goal": "increase", "margin": 0.05})
COST = GateScore.model_validate({"goal": "decrease", "margin": "20%"})


def only_losses(rng, cases, margins):
    """Answer as control does, except for cases that fail: the hardest situation for few cases."""
    return np.ones((cases, 1)), rng.random((cases, 1)) >= 0.05 * margins


def repeats(rng, cases, margins):
    ease = rng.beta(2, 0.5, (cases, 1))  # the mean is 0.8
    return rng.random((cases, 3)) < ease, rng.random((cases, 3)) < ease * (1 - margins * 0.05 / 0.8)


def grades(rng, cases, margins):
    """Give grades near 0.9, of which the candidate loses a few entirely."""
    return rng.beta(18, 2, (cases, 1)), rng.beta(18, 2, (cases, 1)) * (rng.random((cases, 1)) >= margins * 0.05 / 0.9)


def costs(rng, cases, margins):
    """Give skewed costs, of which the candidate's vary more."""
    size = rng.lognormal(-5, 1, (cases, 1))
    control, candidate = (size * rng.lognormal(-(sigma**2) / 2, sigma, (cases, 2)) for sigma in (0.3, 0.8))
    return control, candidate * (1 + 0.2 * margins)


SITUATIONS = {
    "right or wrong; cases only fail": (only_losses, QUALITY),
    "right or wrong; three repeats": (repeats, QUALITY),
    "grades with rare zeros": (grades, QUALITY),
    "log-normal costs; two repeats": (costs, COST),
}


def pass_rate(situation, cases, margins, gates):
    draw, gate = SITUATIONS[situation]
    rng, passed = np.random.default_rng(cases), 0
    for _ in range(gates):
        results = [dict(enumerate(values.astype(float).tolist())) for values in draw(rng, cases, margins)]
        passed += PairedScore(gate, *results).passes
    return passed / gates


def main() -> None:
    """Print the table. Equal candidates get a quarter of the gates."""
    gates = int(sys.argv[1]) if sys.argv[1:] else 400
    sizes = " | ".join(f"{size:,} cases" for size in SIZES)
    print(f"| passes at the margin / if equal | {sizes} |\n|---|---:|---:|---:|---:|")
    for name in SITUATIONS:
        cells = [
            f"{pass_rate(name, size, 1, gates):.1%} / {pass_rate(name, size, 0, gates // 4):.0%}" for size in SIZES
        ]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
