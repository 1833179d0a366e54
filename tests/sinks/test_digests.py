"""A digest follows all of its inputs, and nothing else."""

import numpy as np
import pyarrow as pa
import pytest

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.steps import Split
from operations.readout_jobs.freshness import FlagPresent
from sinks.formats.digests import digest_of
from sinks.relay_losses import RelayLosses
from unit_metrics.kernel.spans import TimeSpan


def test_the_order_in_sets_and_mappings_changes_no_digest():
    def inputs(*numbers):  # 0 and 8 collide in a small set, so it keeps their order
        return FlagPresent(frozenset({*numbers, None})), RelayLosses(ends=dict.fromkeys(numbers, 1))

    assert repr(inputs(0, 8)) != repr(inputs(8, 0))
    assert digest_of(inputs(0, 8)) == digest_of(inputs(8, 0)) != digest_of(inputs(0, 9))


def test_different_inputs_have_different_digests():
    inputs = [None, "None", 1, "1", [1, 2], [2, 1], [[1], 2], "1, 2", {1: 2}, {2: 1}, FlagPresent(), RelayLosses()]
    assert len({*map(digest_of, inputs)}) == len(inputs)


@pytest.mark.parametrize("array", [np.array, pa.array, lambda values: pa.chunked_array([values])])
def test_each_element_of_a_large_array_counts(array):
    values = [0] * 2_000
    changed = [*values[:1_000], 1, *values[1_001:]]
    assert digest_of([array(values)]) == digest_of([array(values)]) != digest_of([array(changed)])


def test_the_digests_that_exported_tables_store_stay_the_same():
    inputs = [{"b": {2, 1}, "a": (None, 1.5, True)}, TimeSpan(1, 2), Split(0.5), AttributeValue("plan", "pro")]
    assert digest_of(inputs) == "9bd15095f55dc497a02b"
