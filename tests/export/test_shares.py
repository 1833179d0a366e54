"""The size of a share follows the calls that its records list."""

import json

import pyarrow as pa
import pytest

from export.rows import shares

CALL = {"model": "a", "inputTokens": 4000, "outputTokens": 400, "estimatedCost": 0.01}


def select(numbers, share, count):
    return [number for number in numbers if number % count == share]


@pytest.mark.parametrize(("listed", "fewest", "most"), [(0, 2, 2), (25, 55, 70)])
def test_records_with_lists_need_more_shares(tmp_path, monkeypatch, listed, fewest, most):
    monkeypatch.setattr(shares, "RECORDS_PER_SHARE", 500)
    divided = shares.Shares(tmp_path / "share", select, 600)
    lists = pa.chunked_array([[json.dumps([CALL] * listed) if listed else None] * 300], pa.string())
    for first in (0, 300):
        divided.add(range(first, first + 300), 300, lists)

    read = [[number for piece in pieces for number in piece] for pieces in divided]
    assert fewest <= len(read) <= most
    assert sorted(number for share in read for number in share) == [*range(600)]
    assert not [*tmp_path.iterdir()]
