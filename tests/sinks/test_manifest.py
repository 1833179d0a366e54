"""The manifest as a file: round trip, damage and invalid content."""

import hashlib
import json
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.errors import DamagedFile, LakeError
from sinks.committing.manifest import (
    SCHEMA_VERSION,
    ArchiveRef,
    Close,
    ContractUse,
    FileRef,
    Gap,
    Horizon,
    Inheritance,
    LastRecord,
    LogSpan,
    Manifest,
    Range,
    Removal,
    ResidueRef,
    Retired,
    SegmentRef,
    merge_ranges,
)
from tests.support.lake.rows import NOON, manifest, topic

FULL = manifest(
    generation=2,
    earlier_logs=(LogSpan(generation=1, topic="old", partition=3, kind="outcome", first_offset=0, next_offset=9),),
    inherited=Inheritance(seq=1, offsets=0, closed_through=5, horizons={"route": Horizon(longest_window=1)}),
    gaps=(Gap(generation=1, topic="old", partition=3, kind="outcome", reason="expired", records=1, recorded_at=7),),
    seq=12,
    topics={
        kind: topic(
            f"{kind}s",
            undelivered=((3, 4), (9, 12)),
            removed=((5, 9),),
            last_record=LastRecord(offset=8, checksum=1, leader_epoch=-1),
        )
        for kind in ("exposure", "outcome", "guardrail")
    },
    watermark=NOON,
    idle_from=NOON + 1,
    last_copy_time=NOON - 3,
    closed_at=NOON + 2,
    closed_through=NOON - 1,
    strict_through=NOON - 2,
    upgraded_at={"exposures": 4},
    segments=(
        SegmentRef(
            name="segments/p00003/000000000012-a-0.parquet",
            rows=2,
            size=900,
            crc32=4_000_000_000,
            min_event_time=NOON - 5,
            max_event_time=NOON,
            flags={"flag": NOON},
            offsets={"exposures": (5, 6)},
        ),
    ),
    residue=(ResidueRef(name="segments/p00003/r.parquet", rows=1, size=300, crc32=1, flags={"flag": NOON}),),
    files=(
        FileRef(table="facts", name="tables/facts/dt=2026-06-06/old.parquet", rows=1, size=1, crc32=1),
        FileRef(
            table="facts", name="tables/facts/dt=2026-06-07/new.parquet", rows=1, size=1, crc32=1, staged="staging/n"
        ),
    ),
    columns={"facts": 21},
    replaced=("tables/facts/dt=2026-06-07/small.parquet",),
    archives=(ArchiveRef(name="archives/p00003/a.parquet", holds="files", rows=500, size=1, crc32=1),),
    closes=(Close(seq=11, closed_through=NOON - 1, allowed_lateness=0, next_offsets={"exposures": 99}),),
    retired=(Retired(name="segments/p00003/old.parquet", at=NOON),),
    contracts={"0123456789abcdef": ContractUse(flag_key="flág", offsets={"exposures": (0, 99)})},
    first_windows={"0123456789abcdef": 7},
    horizons={"flag": Horizon(longest_window=24)},
    totals={"joined": 7, "late": 1},
    deleted_names=(("outcome", "refund"),),
    removals=(Removal(at=NOON, rule="forget", rows={"joined": 12}),),
)
"""A manifest with something in every field."""


@pytest.mark.parametrize("each", [pytest.param(manifest(), id="least"), pytest.param(FULL, id="full")])
def test_a_manifest_survives_a_round_trip(each: Manifest) -> None:
    assert Manifest.from_bytes(each.to_bytes(), "m.json") == each


def test_the_example_manifest_sets_every_field() -> None:
    assert all(value not in (None, {}, ()) for _, value in FULL)


def test_the_file_is_plain_json() -> None:
    body = json.loads(FULL.to_bytes())
    assert (body["seq"], body["topics"]["outcome"]["undelivered"]) == (12, [[3, 4], [9, 12]])


@given(st.data())
def test_a_changed_byte_is_an_error(data: st.DataObject) -> None:
    whole = FULL.to_bytes()
    place = data.draw(st.integers(0, len(whole) - 1))
    bit = data.draw(st.integers(0, 7))
    changed = bytearray(whole)
    changed[place] ^= 1 << bit
    with pytest.raises(DamagedFile, match=r"m\.json .*restore it from a backup"):
        Manifest.from_bytes(bytes(changed), "m.json")


@given(st.data())
def test_a_truncated_file_is_an_error(data: st.DataObject) -> None:
    whole = FULL.to_bytes()
    with pytest.raises(DamagedFile, match=r"m\.json is not a manifest"):
        Manifest.from_bytes(whole[: data.draw(st.integers(0, len(whole) - 1))], "m.json")


@pytest.mark.parametrize("text", ["[]", "1", "null", '{"seq": 1}', '""'])
def test_other_json_is_refused_as_a_manifest(text: str) -> None:
    with pytest.raises(DamagedFile, match="is not a manifest"):
        Manifest.from_bytes(text.encode(), "m.json")


def test_a_later_schema_version_is_an_error() -> None:
    later = manifest(schema_version=SCHEMA_VERSION + 1).to_bytes()
    with pytest.raises(LakeError, match=r"m\.json has schema version 13, this software reads up to 12; upgrade it"):
        Manifest.from_bytes(later, "m.json")


@pytest.mark.parametrize(
    ("change", "place"),
    [
        pytest.param({"seq": -1}, "seq", id="negative"),
        pytest.param({"writer": 5}, "writer", id="wrong type"),
        pytest.param({"unheard_of": 1}, "unheard_of", id="unknown"),
        pytest.param({"retired": [{"name": "x"}]}, r"retired\.0\.at", id="incomplete"),
    ],
)
def test_invalid_content_is_reported_despite_a_valid_checksum(change: dict[str, object], place: str) -> None:
    text = _signed({**json.loads(manifest().to_bytes()), **change})
    with pytest.raises(DamagedFile, match=f"m.json has a wrong {place} "):
        Manifest.from_bytes(text, "m.json")


def test_live_files_are_segments_and_residue() -> None:
    assert FULL.state_file_names() == {"segments/p00003/000000000012-a-0.parquet", "segments/p00003/r.parquet"}


def test_unpublished_files_are_those_in_staging() -> None:
    assert [file.staged for file in FULL.unpublished_files()] == ["staging/n"]


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        pytest.param({"first_offset": 101}, "next_offset is below first_offset", id="backwards"),
        pytest.param({"undelivered": ((5, 6), (1, 2))}, "unsorted, overlap or touch", id="unsorted"),
        pytest.param({"undelivered": ((1, 2), (2, 3))}, "unsorted, overlap or touch", id="touching"),
        pytest.param({"undelivered": ((99, 101),)}, "are outside", id="beyond the end"),
        pytest.param({"first_offset": 5, "undelivered": ((4, 6),)}, "are outside", id="before the start"),
    ],
)
def test_a_topic_refuses_impossible_offsets(fields: dict[str, Any], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        topic(**fields)


def test_a_manifest_rejects_an_invalid_topic_state_made_with_model_copy() -> None:
    broken = topic().model_copy(update={"next_offset": -1})
    with pytest.raises(ValueError, match="next_offset"):
        manifest(topics={"exposure": broken})


ranges = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)))


@given(ranges)
def test_merged_ranges_hold_the_same_offsets(some: list[Range]) -> None:
    assert {o for a, b in merge_ranges(some) for o in range(a, b)} == {o for a, b in some for o in range(a, b)}


@given(ranges)
def test_merged_ranges_are_sorted_and_disjoint(some: list[Range]) -> None:
    result = merge_ranges(some)
    assert all(a < b for a, b in result)
    assert all(left[1] < right[0] for left, right in pairwise(result))


def _signed(body: dict[str, object]) -> bytes:
    """Return a manifest file with this content and a valid checksum."""
    body.pop("sha256")
    canonical = json.dumps(body, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()
    return json.dumps({**body, "sha256": hashlib.sha256(canonical).hexdigest()}).encode()
