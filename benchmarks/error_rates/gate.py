"""Simulates offline gates: how often a candidate passes if it is worse by exactly its margin, and if it is equal.

python -m benchmarks.error_rates.gate [GATES]
"""

import sys

import numpy as np

from contracts.flag_files.fields import GateScore
from readout.decide.gate.scores import PairedScore

SIZES = (20, 100, 500, 2_000)
QUALITY = GateScore.model_validate({"goal": "increase", "margin": 0.05})
COST = GateScore.model_validate({"goal": "decrease", "margin": "20%"})


def only_losses(rng, cases, margins):
    """Answer as control does, except for cases that fail: the hardest situation for few cases."""
    return np.ones((cases, 1)), rng.random((cases, 1)) >= 0.05 * margins


def disagreements(rng, cases, margins):
    """Disagree on 20% of the cases, as two real models do. Control has 80% right."""
    draws = rng.random((cases, 1))
    lost = 0.1 + 0.025 * margins
    return draws < 0.8, (draws >= lost) & (draws < 1 - lost)


def errors(rng, cases, margins):
    """Also lose 2% of the results of each variation at random."""
    return [np.where(rng.random((cases, 1)) < 0.02, np.nan, right) for right in disagreements(rng, cases, margins)]


def hidden_errors(rng, cases, margins):
    """Lose about 2% of each variation's results, but of the candidate only wrong answers."""
    control, candidate = disagreements(rng, cases, margins)
    is_lost = rng.random((2, cases, 1)) < [np.full((cases, 1), 0.02), 0.08 * ~candidate]
    return np.where(is_lost, np.nan, [control, candidate])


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
    "right or wrong; 20% disagree": (disagreements, QUALITY),
    "the same, with 2% random errors in both": (errors, QUALITY),
    "right or wrong; cases only fail": (only_losses, QUALITY),
    "right or wrong; three repeats": (repeats, QUALITY),
    "grades with rare zeros": (grades, QUALITY),
    "log-normal costs; two repeats": (costs, COST),
}
BIASED = {"20% disagree; the candidate's 2% errors hide wrong answers": (hidden_errors, QUALITY)}


def pass_rate(situation, cases, margins, gates):
    draw, gate = (SITUATIONS | BIASED)[situation]
    rng, passed = np.random.default_rng(cases), 0
    for _ in range(gates):
        results = [
            dict(enumerate(np.where(np.isnan(values), None, values * 1.0).tolist()))
            for values in draw(rng, cases, margins)
        ]
        passed += PairedScore(gate, *results).passes
    return passed / gates


def main() -> None:
    """Print the table. Equal candidates get a quarter of the gates."""
    gates = int(sys.argv[1]) if sys.argv[1:] else 400
    sizes = " | ".join(f"{size:,} cases" for size in SIZES)
    print(f"| passes at the margin / if equal | {sizes} |\n|---|---:|---:|---:|---:|")
    for name in SITUATIONS | BIASED:
        cells = [
            f"{pass_rate(name, size, 1, gates):.1%} / {pass_rate(name, size, 0, gates // 4):.0%}" for size in SIZES
        ]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
