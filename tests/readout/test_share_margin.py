"""A margin that would allow any loss of a proportion is reported, and lets no candidate pass."""

import pytest

from tests.support.readout.releases import COST, SOLVED, Play, row, said


@pytest.mark.slow
@pytest.mark.parametrize(("gain", "verdict"), [(0, "unfit"), (-0.4, "worse")])
def test_a_margin_of_five_on_a_proportion_never_gives_the_verdict_as_good(tmp_path, gain, verdict):
    metrics = {"solved": SOLVED | {"margin": 5}, "cost": COST}
    play = Play(tmp_path, metrics=metrics, primaryMetric="cost", guardrailMetrics=["solved"])
    play.traffic(0, 8, 600, gain=gain, cost=0.5)
    result = play.read()
    assert row(result).verdict == verdict
    assert verdict == "worse" or "write 0.05" in said(result)
