"""Flags that split alike are found in few units, and independent flags stay quiet however often they are compared."""

import numpy as np
import pytest

from readout.observe.traffic.dependence import _LEVEL, differs_by_variation

LEVEL = _LEVEL / 2  # for one other flag with two variations


def differs(marked, units):
    return differs_by_variation(np.array(marked), np.array(units), LEVEL)


@pytest.mark.parametrize(
    ("marked", "units", "expected"),
    [
        pytest.param([[0], [17]], [[17], [17]], True, id="the same split"),
        pytest.param([[17], [0]], [[17], [17]], True, id="the opposite split"),
        pytest.param([[0], [5]], [[950], [50]], True, id="two canaries"),
        pytest.param([[49_000], [51_000]], [[100_000], [100_000]], True, id="a small difference in many units"),
        pytest.param([[0], [10]], [[10], [10]], False, id="too few units"),
        pytest.param([[90, 250], [10, 250]], [[900, 500], [100, 500]], False, id="ramped up together"),
        pytest.param([[500], [500]], [[500], [500]], False, id="one variation for everybody"),
        pytest.param([[0, 50], [0, 0]], [[0, 50], [0, 0]], False, id="no unit to compare"),
    ],
)
def test_variations_go_together_only_beyond_chance(marked, units, expected):
    assert differs(marked, units) == expected
