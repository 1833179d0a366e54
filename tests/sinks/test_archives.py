"""Archives keep manifests small and lose nothing."""

import pyarrow as pa
import pytest

from contracts.errors import DamagedFile
from sinks.committing.archives import MAX_INLINE_ENTRIES, archive_long_lists, read_closes, read_removals, table_files
from sinks.committing.archives import read_ranges as ranges_of
from sinks.committing.manifest import ArchiveRef, Close, FileRef, Manifest, Range, Removal
from sinks.formats.parquet import write_parquet
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import manifest, stamp, topic

FILES, CLOSES, RANGES = MAX_INLINE_ENTRIES["files"], MAX_INLINE_ENTRIES["closes"], MAX_INLINE_ENTRIES["undelivered"]


def files(count: int, staged: str | None = None) -> tuple[FileRef, ...]:
    kind = "new" if staged else "old"
    return tuple(
        FileRef(table="facts", name=f"tables/facts/{kind}{number}", rows=1, size=2, crc32=3, staged=staged)
        for number in range(count)
    )


def gaps(count: int) -> tuple[Range, ...]:
    return tuple((3 * number, 3 * number + 1) for number in range(count))


def some_closes(count: int, first: int = 1) -> tuple[Close, ...]:
    return tuple(
        Close(seq=seq, closed_through=10 * seq, allowed_lateness=1, next_offsets={"exposures": seq, "outcomes": 0})
        for seq in range(first, first + count)
    )


def topics(count: int) -> Manifest:
    return manifest(
        topics={"exposure": topic(next_offset=1_000_000, undelivered=gaps(count)), "outcome": topic("outcomes")}
    )


def ranges(storage: MemoryStorage, of: Manifest) -> list[tuple[str, int, int]]:
    return [
        (row["topic"], row["first_offset"], row["next_offset"])
        for row in ranges_of(storage, of, "undelivered").to_pylist()
    ]


@pytest.mark.parametrize(
    "small",
    [
        pytest.param(manifest(files=files(FILES)), id="files"),
        pytest.param(topics(RANGES), id="ranges"),
        pytest.param(manifest(closes=some_closes(CLOSES)), id="closes"),
    ],
)
def test_short_lists_stay_in_the_manifest(small: Manifest) -> None:
    storage = MemoryStorage()
    assert archive_long_lists(storage, small, stamp()) == small
    assert storage.list("archives") == []


def test_published_files_move_to_an_archive_and_unpublished_ones_stay() -> None:
    storage = MemoryStorage()
    full = manifest(seq=9, files=(*files(FILES + 1), *files(2, staged="staging/x")))
    small = archive_long_lists(storage, full, stamp(9))
    assert small.files == full.unpublished_files()
    assert storage.list("archives") == ["archives/p00003/000000000009-a.files.parquet"]
    assert tuple(table_files(storage, small)) == full.files


def test_archived_ranges_are_still_read() -> None:
    storage = MemoryStorage()
    small = archive_long_lists(storage, topics(RANGES + 1), stamp())
    assert small.topics["exposure"].undelivered == ()
    assert ranges(storage, small) == [("exposures", first, end) for first, end in gaps(RANGES + 1)]


def test_archived_closes_are_still_read_in_order() -> None:
    storage = MemoryStorage()
    small = archive_long_lists(storage, manifest(closes=some_closes(CLOSES + 1)), stamp())
    assert small.closes == ()
    later = some_closes(1, first=CLOSES + 2)
    found = tuple(read_closes(storage, small.model_copy(update={"closes": later})))
    assert found == some_closes(CLOSES + 2)


def test_archives_of_several_checkpoints_are_read_together() -> None:
    storage = MemoryStorage()
    first = archive_long_lists(storage, topics(RANGES + 1), stamp(1))
    late = {"exposure": first.topics["exposure"].model_copy(update={"undelivered": ((900_000, 900_007),)})}
    second = archive_long_lists(storage, first.model_copy(update={"topics": late, "files": files(FILES + 1)}), stamp(2))
    assert [archive.holds for archive in second.archives] == ["undelivered", "files"]
    assert len(ranges(storage, second)) == RANGES + 2
    assert ranges(storage, second)[-1] == ("exposures", 900_000, 900_007)
    assert len(list(table_files(storage, second))) == FILES + 1
    assert list(read_closes(storage, second)) == []


@pytest.mark.slow
def test_the_manifest_stays_small_after_years_of_closes() -> None:
    """A new archive absorbs those that are not larger, so their number grows with the logarithm of the closes."""
    storage, now = MemoryStorage(), manifest()
    for seq in range(1, 41):
        now = now.model_copy(update={"closes": some_closes(CLOSES + 1, first=seq * (CLOSES + 1))})
        now = archive_long_lists(storage, now, stamp(seq))
    assert len(now.archives) <= 6
    assert [close.seq for close in read_closes(storage, now)] == [*range(CLOSES + 1, 41 * (CLOSES + 1))]
    named = {archive.name for archive in now.archives} | {file.name for file in now.retired}
    assert set(storage.list("archives")) == named, "absorbed archives are deleted later, like other retired files"


def test_close_archives_of_an_older_version_can_be_read_and_merged() -> None:
    storage, old = MemoryStorage(), some_closes(CLOSES + 1)
    fields = ["seq", "closed_through", "allowed_lateness", "next_offsets"]
    types = pa.schema([(name, pa.int64()) for name in fields[:3]] + [(fields[3], pa.map_(pa.string(), pa.int64()))])
    rows = pa.Table.from_pylist(
        [close.model_dump() | {"next_offsets": list(close.next_offsets.items())} for close in old], schema=types
    )
    name = "archives/old.parquet"
    file = write_parquet(storage, name, rows, rows.schema, stamp())
    archive = ArchiveRef(name=name, holds="closes", rows=file.rows, size=file.size, crc32=file.crc32)
    first = manifest(archives=(archive,))
    assert tuple(read_closes(storage, first)) == old
    new = tuple(
        close.model_copy(update={"allowed_earliness": 10, "everything": True})
        for close in some_closes(CLOSES + 1, first=CLOSES + 2)
    )
    merged = archive_long_lists(storage, first.model_copy(update={"closes": new}), stamp(2))
    assert len(merged.archives) == 1
    assert tuple(read_closes(storage, merged)) == old + new


def test_a_changed_archive_is_an_error() -> None:
    storage = MemoryStorage()
    small = archive_long_lists(storage, manifest(files=files(FILES + 1)), stamp())
    (name,) = storage.list("archives")
    storage.delete(name)
    storage.create_once(name, b"PAR1")
    with pytest.raises(DamagedFile, match=r"archives/.* was changed"):
        list(table_files(storage, small))


def test_removed_ranges_are_merged_in_one_archive() -> None:
    storage = MemoryStorage()
    some = MAX_INLINE_ENTRIES["removed"] + 1
    even = topic(next_offset=1_000_000, removed=tuple((2 * number, 2 * number + 1) for number in range(some)))
    small = archive_long_lists(storage, manifest(topics={"exposure": even}), stamp())
    odd = even.model_copy(update={"removed": tuple((2 * number + 1, 2 * number + 2) for number in range(some))})
    small = archive_long_lists(storage, small.model_copy(update={"topics": {"exposure": odd}}), stamp(2))
    assert [archive.rows for archive in small.archives] == [1]
    assert ranges_of(storage, small, "removed").to_pylist() == [
        {"generation": 1, "topic": "exposures", "partition": 3, "first_offset": 0, "next_offset": 2 * some}
    ]


def test_archived_removals_are_still_read_in_order() -> None:
    storage = MemoryStorage()
    some = tuple(Removal(at=at, rule="forget", rows={"joined": at}) for at in range(MAX_INLINE_ENTRIES["removals"] + 1))
    small = archive_long_lists(storage, manifest(removals=some), stamp())
    assert small.removals == ()
    assert tuple(read_removals(storage, small)) == some
