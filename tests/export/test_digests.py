"""A digest follows all of its inputs, and nothing else."""

from export.digests import digest_of
from operations.readout_jobs.freshness import FlagPresent
from sinks.relay_losses import RelayLosses


def test_the_order_in_sets_and_mappings_changes_no_digest():
    def inputs(*numbers):  # 0 and 8 collide in a small set, so it keeps their order
        return FlagPresent(frozenset({*numbers, None})), RelayLosses(ends=dict.fromkeys(numbers, 1))

    assert repr(inputs(0, 8)) != repr(inputs(8, 0))
    assert digest_of(inputs(0, 8)) == digest_of(inputs(8, 0)) != digest_of(inputs(0, 9))


def test_different_inputs_have_different_digests():
    inputs = [None, "None", 1, "1", [1, 2], [2, 1], [[1], 2], "1, 2", {1: 2}, {2: 1}, FlagPresent(), RelayLosses()]
    assert len({*map(digest_of, inputs)}) == len(inputs)
