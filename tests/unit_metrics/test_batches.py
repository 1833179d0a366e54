"""Combining small Arrow batches."""

import pyarrow as pa
import pytest

from unit_metrics.lake.batches import combine_batches


def numbered_batches(sizes):
    numbers = iter(range(sum(sizes)))
    return [pa.record_batch({"number": pa.array([next(numbers) for _ in range(size)], pa.int64())}) for size in sizes]


@pytest.mark.parametrize(
    ("sizes", "combined_sizes"),
    [([0], []), ([4] * 6, [20, 4]), ([4, 4, 4, 4, 3, 2], [19, 2]), ([1, 1, 5, 1, 0, 1], [2, 5, 2]), ([30], [30])],
)
def test_small_batches_are_combined_in_order_and_large_batches_stay_alone(monkeypatch, sizes, combined_sizes):
    monkeypatch.setattr("unit_metrics.lake.batches.BATCH_ROWS", 20)
    combined = [*combine_batches(numbered_batches(sizes))]
    assert [*map(len, combined)] == combined_sizes
    assert [number for batch in combined for number in batch["number"].to_pylist()] == [*range(sum(sizes))]


def test_wide_rows_make_smaller_batches(monkeypatch):
    monkeypatch.setattr("unit_metrics.lake.batches._BATCH_BYTES", 16)
    assert [*map(len, combine_batches(numbered_batches([1] * 5)))] == [2, 2, 1]


def test_only_batches_of_one_schema_are_combined():
    batches = [pa.record_batch({"value": [value]}) for value in (1, "a", 2, "b")]
    assert [batch["value"].to_pylist() for batch in combine_batches(batches)] == [[1, 2], ["a", "b"]]
