"""Attributes and segments come back from their bytes unchanged."""

import pyarrow as pa
import pytest

from unit_metrics.rows.profiles import (
    ATTRIBUTES,
    SEGMENTS,
    decode_attributes,
    decode_segments,
    encode_attributes,
    encode_segments,
)

CODED = pa.dictionary(pa.int32(), pa.string())
MAPS = [[("skipped", "row")], [("plan", ""), ("ÿ\0", "plan")], None, [], *([("plan", text)] for text in "日日本日")]
LISTS = [["skipped"], ["a", "ÿ"], None, [], [""], ["a", "b"], ["a", "b"], ["a", "c"], ["c"]]
SLICES = [slice(1, None), slice(2, 4), slice(0, 0)]


@pytest.mark.parametrize("rows", SLICES)
@pytest.mark.parametrize("kind", [ATTRIBUTES, pa.list_(pa.struct({"key": CODED, "value": CODED}))])
def test_attributes_are_unchanged(kind, rows):
    decoded = decode_attributes(encode_attributes(pa.array(MAPS, kind)[rows]), None)
    decoded.validate(full=True)
    assert decoded.to_pylist() == [entries or [] for entries in MAPS[rows]]


@pytest.mark.parametrize("rows", SLICES)
@pytest.mark.parametrize("kind", [SEGMENTS, pa.list_(CODED)])
def test_segments_are_unchanged(kind, rows):
    decoded = decode_segments(encode_segments(pa.array(LISTS, kind)[rows]))
    decoded.validate(full=True)
    assert decoded.to_pylist() == [names or [] for names in LISTS[rows]]


def test_only_keys_select_attributes():
    encoded = encode_attributes(pa.array(MAPS, ATTRIBUTES))
    assert decode_attributes(encoded, ["plan"]).to_pylist() == [[], [("plan", "")], [], [], *MAPS[4:]]
    assert decode_attributes(encoded, []).to_pylist() == [[]] * len(MAPS)
