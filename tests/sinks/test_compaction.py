"""Compaction: which files it merges, what readers see meanwhile, and its behaviour with crashes and other writers."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import count

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.errors import DamagedFile, Fenced
from sinks.committing.archives import MAX_INLINE_ENTRIES, table_files
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import RETIRED_FILE_GRACE, FileRef, Horizon
from sinks.formats.tables import TABLE_ORDERS, TABLES
from sinks.maintenance.compaction import MIN_FILES_TO_MERGE, TARGET_BYTES, decided_through, groups_to_merge
from tests.support.lake.auditing import audited
from tests.support.lake.compacting import Died, all_rows, assert_published, dying, lab_with_small_files
from tests.support.lake.rows import DAY, manifest, rewrite_steps
from tests.support.pipeline.lab import Lab

pytestmark = pytest.mark.nightly

MONTH = 30 * DAY
KIB = 1 << 10


def table_file(seq: int, size: int, table: str = "facts", partition: int = 0) -> FileRef:
    name = f"tables/{table}/dt=1970-01-03/p{partition:05d}-{seq:012d}-writer.parquet"
    return FileRef(table=table, name=name, rows=1, size=size, crc32=0, columns=99)


def files(*sizes: int, table: str = "facts", partition: int = 0) -> list[FileRef]:
    return [table_file(seq, size, table, partition) for seq, size in enumerate(sizes)]


def calls_of_a_compaction() -> list[str]:
    """Return the calls to the storage during a compaction."""
    lab = lab_with_small_files()
    writer = lab.writer()
    calls: list[str] = []
    lab.storage.on_call = lambda operation, _name: calls.append(operation)
    assert lab.compact(writer, MIN_FILES_TO_MERGE) == 2 * MIN_FILES_TO_MERGE
    return calls


def points(first: str = "read") -> list[int]:
    """Return the numbers of the calls at which to stop a compaction: those for its first file, and from the commit on.

    Starts at the first call named `first`.
    """
    calls = calls_of_a_compaction()
    merged, commit = calls.index("finish"), calls.index("create_once")
    return [call for call in (*range(merged + 1), *range(commit - 1, len(calls))) if call >= calls.index(first)]


# the plan


def test_files_of_a_decided_day_are_merged_by_table() -> None:
    facts, events = files(*[KIB] * MIN_FILES_TO_MERGE), files(*[KIB] * MIN_FILES_TO_MERGE, table="events")
    groups = groups_to_merge([*facts, *events], MONTH)
    assert groups == [tuple(events), tuple(facts)]


def test_files_inherited_from_another_partition_are_merged_separately() -> None:
    own, inherited = files(*[KIB] * MIN_FILES_TO_MERGE), files(*[KIB] * MIN_FILES_TO_MERGE, partition=7)
    assert groups_to_merge([*own, *inherited], MONTH) == [tuple(own), tuple(inherited)]


def test_a_day_is_merged_only_once_all_of_it_is_decided() -> None:
    small = files(*[KIB] * MIN_FILES_TO_MERGE)
    assert groups_to_merge(small, 3 * DAY - 1) == []
    assert len(groups_to_merge(small, 3 * DAY)) == 1


def test_files_below_the_minimum_count_are_not_merged() -> None:
    assert groups_to_merge(files(*[KIB] * (MIN_FILES_TO_MERGE - 1)), MONTH) == []


def test_large_files_are_not_merged() -> None:
    assert groups_to_merge(files(*[TARGET_BYTES // 2] * MIN_FILES_TO_MERGE), MONTH) == []


def test_a_merged_file_has_about_the_target_size() -> None:
    (group,) = groups_to_merge(files(*[TARGET_BYTES // 10] * 25), MONTH)
    assert TARGET_BYTES * 0.9 <= sum(file.size for file in group) <= TARGET_BYTES


def test_a_large_file_is_not_rewritten_for_a_few_late_rows() -> None:
    late = files(*[KIB] * MIN_FILES_TO_MERGE)
    large = table_file(1_000, TARGET_BYTES // 4)
    (group,) = groups_to_merge([large, *late], MONTH)
    assert group == tuple(late)


def rounds(left: list[FileRef], names: Iterator[int]) -> tuple[list[FileRef], int]:
    """Merge until nothing is left to merge; return the remaining files and the number of merged bytes."""
    moved = 0
    while groups := groups_to_merge(left, MONTH):
        merged = groups[0]
        size = sum(file.size for file in merged)
        moved += size
        new = table_file(next(names), size)
        left = [*(file for file in left if file not in merged), new]
    return left, moved


@given(st.lists(st.integers(1, TARGET_BYTES), max_size=200))
def test_compaction_leaves_few_small_files(sizes: list[int]) -> None:
    """Each remaining small file is much larger than all smaller ones together."""
    left, _ = rounds(files(*sizes), count(1_000))
    assert sum(file.size for file in left) == sum(sizes)
    assert sum(file.size * 2 < TARGET_BYTES for file in left) < MIN_FILES_TO_MERGE + 9


def test_rows_that_arrive_in_many_small_files_are_rewritten_only_a_few_times() -> None:
    left: list[FileRef] = []
    moved, names = 0, count(1_000)
    for file in files(*[KIB] * 500):
        left, more = rounds([*left, file], names)
        moved += more
    assert moved <= 10 * 500 * KIB
    assert len(left) < 10


def test_a_partition_is_decided_only_up_to_the_earliest_decided_time_of_its_flags() -> None:
    def horizons(*times: int) -> dict[str, Horizon]:
        return {str(place): Horizon(longest_window=1, decided_through=time) for place, time in enumerate(times)}

    assert decided_through(manifest(horizons=horizons(7, 5, 9))) == 5
    assert decided_through(manifest(horizons=horizons(7, 0))) == 0
    assert decided_through(manifest()) == 0


# the compaction


@pytest.mark.slow
def test_a_compaction_leaves_one_file_per_table_and_day_and_the_same_rows() -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    before, totals, there = all_rows(lab), writer.base.totals, lab.storage.list("tables")
    assert lab.compact(writer) == 14
    after = lab.storage.list("tables")
    assert len(after) == len(there) - 9
    assert (all_rows(lab), writer.base.totals) == (before, totals)
    assert [name for name in after if "dt=2026-06-07" not in name] == [n for n in there if "dt=2026-06-07" not in n]
    assert audited(lab).clean, [*audited(lab).lines()]
    assert lab.storage.list("staging") == []


def test_merged_files_are_sorted_and_match_their_schema() -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    lab.compact(writer)
    for table, schema in TABLES.items():
        (name,) = lab.storage.list(f"tables/{table}/dt=2026-06-07")
        rows = pq.read_table(BytesIO(lab.storage.read(name)))
        assert rows.schema.equals(schema)
        keys = [tuple(row[name] for name in TABLE_ORDERS[table].sort_columns) for row in rows.to_pylist()]
        assert keys == sorted(keys)


def test_a_merged_file_names_the_newest_checkpoint_and_all_offsets() -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    (first, *_, last) = lab.storage.list("tables/facts/dt=2026-06-07")
    lab.compact(writer)
    (name,) = lab.storage.list("tables/facts/dt=2026-06-07")
    metadata = pq.read_metadata(BytesIO(lab.storage.read(name))).metadata
    assert name.rsplit("-", 1)[0] == last.rsplit("-", 1)[0] != first.rsplit("-", 1)[0]
    assert metadata[b"evidence.offsets"] == b'{"exposures": [4, 8], "guardrails": [2, 2], "outcomes": [8, 12]}'


def test_the_steps_are_reported_in_order() -> None:
    lab = lab_with_small_files()
    seen: list[str] = []
    lab.compactor(on_step=seen.append).compact(lab.writer().base)
    assert tuple(seen) == rewrite_steps("compact")


def test_nothing_to_merge_commits_nothing() -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    lab.compact(writer)
    assert lab.compactor().compact(writer.base) is None
    assert Lineage(lab.storage, 0).newest() == writer.base


@pytest.mark.slow
def test_a_later_compaction_merges_late_rows() -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    lab.compact(writer)
    lab.publish("guardrails", None)
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    assert len(lab.storage.list("tables/refused")) == 2
    assert lab.compact(writer) == 2
    assert len(lab.rows("refused")) == 3
    assert audited(lab).clean


@pytest.mark.slow
def test_archived_files_are_merged_and_their_archive_is_deleted_later(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    with monkeypatch.context() as patch:
        patch.setitem(MAX_INLINE_ENTRIES, "files", 1)
        lab.checkpoint(writer, close=False)
    (old,) = lab.storage.list("archives")
    before = all_rows(lab)
    lab.compact(writer)
    assert old not in [archive.name for archive in writer.base.archives]
    assert {file.name for file in table_files(lab.storage, writer.base)} == {*lab.storage.list("tables")}
    assert all_rows(lab) == before
    assert audited(lab).clean, [*audited(lab).lines()]
    assert lab.storage.exists(old)
    for _ in range(2):
        lab.now += RETIRED_FILE_GRACE
        lab.checkpoint(writer, close=False)
    assert not lab.storage.exists(old)
    assert audited(lab).clean


@pytest.mark.slow_variations
@pytest.mark.parametrize("table", [*TABLES])
def test_a_damaged_input_is_an_error_and_nothing_is_replaced(table: str) -> None:
    lab = lab_with_small_files()
    writer = lab.writer()
    name = lab.storage.list(f"tables/{table}/dt=2026-06-07")[0]
    data = bytearray(lab.storage.read(name))
    data[len(data) // 2] ^= 1
    lab.storage.delete(name)
    lab.storage.create_once(name, bytes(data))
    there = lab.storage.list("tables")
    with pytest.raises(DamagedFile, match="was changed"):
        lab.compact(writer)
    assert lab.storage.list("tables") == there
    assert Lineage(lab.storage, 0).newest() == writer.base


# crashes and other writers


@pytest.mark.slow
def test_a_reader_gets_every_row_once_or_an_error_at_any_time() -> None:
    """A reader may list the files at any call of a compaction, and open them at any later call."""
    lab = lab_with_small_files()
    writer = lab.writer()
    before, listings, errors = all_rows(lab), dict[tuple[str, ...], None](), set[str]()

    def read(operation: str, _name: str) -> None:
        if operation not in {"copy", "delete"}:  # the others change no table
            return
        lab.storage.on_call = lambda _operation, _name: None
        listings[tuple(lab.storage.list("tables"))] = None
        for names in listings:
            try:
                assert rows_in(lab, names) == before
            except (FileNotFoundError, pa.ArrowInvalid) as error:
                errors.add(type(error).__name__)
        lab.storage.on_call = read

    lab.storage.on_call = read
    assert lab.compact(writer, MIN_FILES_TO_MERGE) == 2 * MIN_FILES_TO_MERGE
    lab.storage.on_call = lambda _operation, _name: None
    assert errors == {"FileNotFoundError", "ArrowInvalid"}
    assert all_rows(lab) == before


def rows_in(lab: Lab, names: Sequence[str]) -> list[str]:
    """Return the rows of these files, sorted as by `all_rows`."""
    tables = [(name.split("/")[1], pq.read_table(BytesIO(lab.storage.read(name)))) for name in names]
    return sorted(repr((table, row)) for table, rows in tables for row in rows.to_pylist())


@pytest.mark.slow
def test_a_crash_at_any_call_leaves_every_row_once() -> None:
    """A plain glob finds them at once, unless there is a marker; the manifest is right after recovery."""
    before = all_rows(lab_with_small_files())
    for call in points("read"):
        lab = lab_with_small_files()
        writer = lab.writer()
        lab.storage.on_call = dying(call)
        with pytest.raises(Died):
            lab.compact(writer, MIN_FILES_TO_MERGE)
        lab.storage.on_call = lambda _operation, _name: None
        with suppress(pa.ArrowInvalid):
            assert all_rows(lab) == before, call
        assert_published(lab)
        again = lab.writer()
        assert {*again.base.replaced}.isdisjoint(lab.storage.list("tables"))
        assert all_rows(lab) == before, call
        lab.compact(again, MIN_FILES_TO_MERGE)
        assert all_rows(lab) == before, call
        assert len(lab.storage.list("tables/facts/dt=2026-06-07")) == 1
        assert_published(lab)


@pytest.mark.slow
@pytest.mark.parametrize("other_compacts", [False, True], ids=["checkpoint", "compaction"])
def test_a_writer_that_hangs_while_another_continues_changes_nothing(*, other_compacts: bool) -> None:
    before = all_rows(lab_with_small_files())
    for call in points():
        lab = lab_with_small_files()
        zombie = lab.writer()
        calls = count()

        def continue_elsewhere(_operation: str, _name: str) -> None:
            if next(calls) == call:  # noqa: B023
                lab.storage.on_call = lambda _operation, _name: None  # noqa: B023
                other = lab.writer()  # noqa: B023
                if other_compacts:
                    lab.compact(other, MIN_FILES_TO_MERGE)  # noqa: B023
                for _ in range(3):
                    lab.checkpoint(other, close=False)  # noqa: B023

        lab.storage.on_call = continue_elsewhere
        with suppress(Fenced):
            lab.compact(zombie, MIN_FILES_TO_MERGE)
        assert all_rows(lab) == before, call
        assert_published(lab)
        newest = lab.writer()
        assert {file.name for file in newest.base.files} == {*lab.storage.list("tables")}, call


def test_the_slower_of_two_writers_is_fenced_and_replaces_nothing() -> None:
    lab = lab_with_small_files()
    owner, other = lab.writer(), lab.writer()
    lab.checkpoint(owner, close=False)
    there = lab.storage.list("tables")
    with pytest.raises(Fenced):
        lab.compact(other)
    assert lab.storage.list("tables") == there


# the audit


@pytest.mark.slow
def test_the_audit_finds_nothing_wrong_at_any_step() -> None:
    lab = lab_with_small_files()
    found: list[bool] = []
    lab.compactor(on_step=lambda _: found.append(audited(lab).clean)).compact(lab.writer().base)
    assert found == [True] * len(rewrite_steps("compact"))


@pytest.mark.slow
def test_the_audit_finds_nothing_wrong_if_files_are_replaced_meanwhile() -> None:
    lab = lab_with_small_files()
    for call in range(0, 1_000, 5):
        lab = lab_with_small_files()
        calls = count()

        def replace(_operation: str, _name: str) -> None:
            if next(calls) == call:  # noqa: B023
                lab.storage.on_call = lambda _operation, _name: None  # noqa: B023
                lab.compact(lab.writer(), MIN_FILES_TO_MERGE)  # noqa: B023

        lab.storage.on_call = replace
        found = audited(lab)
        assert found.clean, [call, *found.lines()]
        if next(calls) <= call:
            break
