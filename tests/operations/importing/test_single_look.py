"""`--single-look` shows fixed-horizon intervals, whatever the sequential test would say."""

from statistics import NormalDist

import pytest

from readout.show.web.page import page
from tests.support.importing_user import tickets

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.mark.parametrize(("share", "verdict"), [(0.8, "better"), (0.2, "worse")])
def test_a_clear_result_has_the_interval_of_a_z_test(user, share, verdict):
    rows = tickets(1_000, solved=lambda n, x: int(x < (0.5, share)[n % 2]), words=lambda n, _: n // 2 % 10)
    user.imports("x.csv", *rows)
    sequential = user.readout("x")
    user.imports("x.csv", single_look=True)
    single = user.readout("x")

    solved, words = single.metrics
    error = (sum(value * (1 - value) for value in (solved.value, solved.control_value)) / 500) ** 0.5
    half_width = NormalDist().inv_cdf((1 + solved.confidence) / 2) * error
    assert (sequential.metrics[0].verdict, solved.verdict, solved.is_final) == (verdict, verdict, True)
    assert solved.high - solved.effect == pytest.approx(half_width, rel=0.05)
    assert words.high < 0.8 * sequential.metrics[1].high
    assert ["however often you look" in page(result) for result in (sequential, single)] == [True, False]
