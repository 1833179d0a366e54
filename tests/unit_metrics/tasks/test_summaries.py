"""Summaries of slices merge into the summary of all units, however the units were divided."""

import pickle
import re
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pytest

from readout.observe.metrics.sums import RatioSums
from unit_metrics.tasks.distribution import MAX_EXACT_VALUES, WeightedDistribution
from unit_metrics.tasks.scratch import ScratchBlocks
from unit_metrics.tasks.summaries import Extent, TimeCounts, merge, merge_all

SHARES = np.array([0, 0.001, 0.3, 0.5, 0.95, 0.999, 1])


def pieces(count, slices):
    """Return the rows of each slice, in unequal sizes."""
    owners = np.random.default_rng(slices).geometric(0.3, count) % slices
    return [rows for number in range(slices) if len(rows := np.flatnonzero(owners == number))]


def merged_distribution(values, weights, slices):
    return merge_all(
        WeightedDistribution.of(values[rows], weights[rows]).compact() for rows in pieces(len(values), slices)
    )


def test_containers_merge_by_key_and_position():
    class Sums(NamedTuple):
        units: int
        extent: Extent | None

    left = {"pro": Sums(2, Extent(1, 5)), "new": [1, None]}
    right = {"pro": Sums(1, Extent(0, 2)), "free": Sums(0, None), "new": [2, 7]}
    assert merge(left, right) == {"pro": Sums(3, Extent(0, 5)), "new": [3, 7], "free": Sums(0, None)}
    assert merge(left, right)["pro"].units == 3


@pytest.mark.parametrize("count", [0, 1, 5_000])
def test_time_counts_merge(count):
    times = np.sort(np.random.default_rng(1).integers(10_000, size=count))
    merged = merge_all(TimeCounts.of(times[start::3], 60) for start in range(3))
    starts, counts = np.unique(times // 60 * 60, return_counts=True)
    assert (merged.starts.tolist(), merged.counts.tolist()) == (starts.tolist(), counts.tolist())


@pytest.mark.parametrize("offset", [0, 1e9], ids=["ordinary", "large and similar"])
@pytest.mark.parametrize("is_ratio", [False, True])
def test_merged_sums_give_the_variance_of_all_units(offset, is_ratio):
    rng = np.random.default_rng(1)
    weights = rng.uniform(0.1, 1, 3_000)
    sizes = rng.integers(0, 4, 3_000).astype(float) if is_ratio else np.ones(3_000)
    totals = offset * sizes + rng.normal(size=3_000)

    ratio = weights @ totals / (weights @ sizes)
    squared_error = np.square(weights * (totals - ratio * sizes)).sum() / (weights @ sizes) ** 2 * 3_000 / 2_999
    slices = [*pieces(2_999, 7), np.array([2_999])]
    stats = merge_all(
        RatioSums.of(totals[rows], sizes[rows] if is_ratio else None, weights[rows]) for rows in slices
    ).stats()
    assert (stats.value, stats.variance / stats.count) == pytest.approx((ratio, squared_error), rel=1e-6)


def test_a_slice_whose_denominators_are_all_zero_still_adds_its_totals():
    totals, sizes, weights = np.array([[5.0, 1, 2, 4], [0, 0, 1, 3], [1, 1, 1, 1]])
    merged = RatioSums.of(totals[:2], sizes[:2], weights[:2]) + RatioSums.of(totals[2:], sizes[2:], weights[2:])
    whole = RatioSums.of(totals, sizes, weights).stats()
    assert (merged.stats().value, merged.stats().variance) == pytest.approx((3, whole.variance))


@pytest.mark.slow_variations
@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize(
    ("distinct", "tolerance"), [(1, 1e-12), (MAX_EXACT_VALUES, 1e-12), (MAX_EXACT_VALUES + 1, 1e-3), (300_000, 1e-3)]
)
def test_merged_quantiles_are_exact_for_few_values_and_else_within_a_tenth_of_a_percent(
    distinct, tolerance, is_weighted
):
    rng = np.random.default_rng(1)
    values = np.tile(rng.lognormal(size=distinct) * rng.choice([-1, 1, 1, 1], distinct), 2)
    weights = rng.choice([0.2, 0.7], len(values)) if is_weighted else np.ones(len(values))
    expected = np.quantile(values, SHARES, **({"weights": weights, "method": "inverted_cdf"} if is_weighted else {}))
    assert merged_distribution(values, weights, 5).quantiles(SHARES) == pytest.approx(expected, rel=tolerance)


@pytest.mark.parametrize("count", [MAX_EXACT_VALUES + 1, 100_000])
def test_quantiles_do_not_depend_on_the_slices(count):
    values = np.random.default_rng(1).lognormal(size=count)
    quantiles = [merged_distribution(values, np.ones(count), slices).quantiles(SHARES).tolist() for slices in (1, 2, 9)]
    assert quantiles[0] == quantiles[1] == quantiles[2]


@pytest.mark.parametrize("number_type", [np.uint8, np.uint16, np.uint32, np.float32])
@pytest.mark.parametrize("has_equal_weights", [True, False])
def test_a_distribution_does_not_depend_on_the_type_of_its_values(number_type, has_equal_weights):
    rng = np.random.default_rng(1)
    values = rng.integers(100, size=300) * 2
    weights = 0.5 if has_equal_weights else rng.integers(1, 9, size=300) / 4
    narrow, wide = (WeightedDistribution.of(values.astype(dtype), weights) for dtype in (number_type, float))
    for name in ("lowest", "highest", "counts", "weights"):
        assert getattr(narrow, name).tolist() == getattr(wide, name).tolist()


def test_a_distribution_does_not_grow_with_its_values():
    values = np.random.default_rng(1).uniform(1, 4, 500_000)
    assert len(merged_distribution(values, np.ones(len(values)), 3).counts) <= 2 * 1_024  # per doubling


@pytest.mark.parametrize("rows", [0, 10, 1_000_000], ids=["empty", "in memory", "in a file"])
def test_blocks_survive_the_scratch_file_and_a_move_to_another_machine(rows):
    blocks = [{"numbers": np.arange(rows) + start, "texts": pa.array(["a", None] * (rows // 2))} for start in (0, 1)]
    stored = ScratchBlocks(blocks)
    moved = pickle.loads(pickle.dumps(stored))  # noqa: S301 - our own
    stored.close()

    for block, expected in zip(moved, blocks, strict=True):
        assert np.array_equal(block["numbers"], expected["numbers"])
        assert block["texts"] == expected["texts"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_blocks_take_memory_only_while_they_are_used_and_no_disk_once_closed():
    def mapped_megabytes():
        return int(re.search(r"RssFile:\s+(\d+)", Path("/proc/self/status").read_text())[1]) / 1024

    def deleted_files():
        return Path("/proc/self/maps").read_text().count("(deleted)")

    files_before = deleted_files()
    stored = ScratchBlocks(np.ones(2**20) for _ in range(10))  # 8 MB each
    memory_before = mapped_megabytes()
    assert max(mapped_megabytes() for block in stored if block.sum() == 2**20) < memory_before + 20
    assert deleted_files() == files_before + 1
    stored.close()
    assert deleted_files() == files_before
