"""The rare cases of reading and cleaning a lake: archived files, old records, foreign files, and a missing index."""

import time

import msgspec
import pytest

from contracts.errors import DamagedFile
from contracts.releases.steps import Split, Step
from contracts.times import to_datetime
from sinks.committing.archives import (
    MAX_INLINE_ENTRIES,
    add_ranges,
    archive_long_lists,
    file_list,
    ranges_by_log,
    read_ranges,
)
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.commit import delete_orphan_files
from sinks.committing.contract_store import ContractRelease, ContractStore, releases_of, stored_contracts
from sinks.committing.lineage import (
    Lineage,
    generation_file,
    newest_manifests,
    open_lake,
    read_creation_time,
    staged_manifest,
)
from sinks.committing.manifest import RETIRED_FILE_GRACE, ContractUse, FileRef, Inheritance
from sinks.committing.withdrawals import TIME_TO_OBJECT, PlanWithdrawals
from sinks.storage.file_cache import UNLISTED_S, FileCache
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import NOON, manifest, stamp, topic
from tests.support.pipeline.lab import FLAG, contract
from tests.support.rehearsal import PLAN


@pytest.fixture
def storage():
    return MemoryStorage()


@pytest.fixture
def archived(storage, monkeypatch):
    """Give a manifest with the table files `old`, which is in an archive, and `new`."""
    monkeypatch.setitem(MAX_INLINE_ENTRIES, "files", 0)
    old = FileRef(table="facts", name="old", rows=1, size=1, crc32=1)
    new = old.model_copy(update={"name": "new", "staged": "staging/new"})
    return archive_long_lists(storage, manifest(files=(old, new)), stamp())


def test_the_list_of_files_includes_archived_files(storage, archived):
    assert file_list(storage, archived)["name"].to_pylist() == ["old", "new"]


def test_the_cache_keeps_only_files_that_a_manifest_lists(storage, archived, monkeypatch):
    url = "s3://never-contacted/lake"
    cache = FileCache(url, clock=lambda: now)
    monkeypatch.setattr("sinks.committing.cached_files.open_storage", {url: storage}.get)
    monkeypatch.setattr("sinks.committing.cached_files.cache_of", {url: cache}.get)
    listed = ["old", "new", archived.archives[0].name, Lineage(storage, 3).name(1)]
    now = time.time()
    for name in [*listed, "forgotten"]:
        with cache.adding(name) as copy:
            copy.write(b"content")

    now = time.time() + UNLISTED_S + 1
    drop_unlisted(url, [archived])
    assert [name for name in [*listed, "forgotten"] if cache.path(name)] == listed


def test_added_ranges_join_those_of_the_manifest(storage):
    base = manifest(topics={"exposure": topic(removed=((1, 3),))})
    log = base.log("exposures")
    assert add_ranges(storage, base, "removed", {}, stamp()) == base
    for name, ranges in [("removed", ((1, 5),)), ("lost", ((3, 5),))]:
        added = add_ranges(storage, base, name, {log: [(3, 5)]}, stamp())
        assert ranges_by_log(read_ranges(storage, added, name)) == {log: ranges}


def test_a_retired_file_stays_listed_until_a_commit_has_deleted_it():
    base = manifest().successor("a", NOON, retire=["old"])
    listed = []
    for age in (RETIRED_FILE_GRACE - 1, RETIRED_FILE_GRACE, RETIRED_FILE_GRACE):
        base = base.successor("a", NOON + age, retire=[])
        listed.append([file.is_deletable(base.committed_at) for file in base.retired])
    assert listed == [[False], [True], []]


def test_files_that_no_writer_has_named_are_never_deleted(storage):
    for name in ("000000000001-b-0.arrow", "notes.txt"):
        storage.create_once(f"segments/p00003/{name}", b"")
    delete_orphan_files(storage, manifest())
    assert storage.list("segments") == ["segments/p00003/notes.txt"]


def test_a_staged_manifest_counts_once_its_generation_has_started(storage):
    topics = {"exposure": topic(partitions=1)}
    sealed = manifest(partition=0, topics=topics, sealed=True)
    inherited = Inheritance(seq=2, offsets=0, closed_through=None, horizons={})
    first = manifest(2, partition=0, topics=topics, generation=2, inherited=inherited)
    lineage = Lineage(storage, 0)
    lineage.commit(sealed)
    storage.create_once(staged_manifest(0, 2, "a"), first.to_bytes())
    assert newest_manifests(storage) == [sealed]

    storage.create_once(generation_file(2), b"{}")
    with pytest.raises(DamagedFile, match=generation_file(2)):
        newest_manifests(storage)

    storage.replace(generation_file(2), b'{"writer": "a"}')
    assert newest_manifests(storage) == [first]
    lineage.install(first)
    assert lineage.at(2) == first


def test_a_generation_that_lacks_a_partition_is_damaged(storage):
    Lineage(storage, 3).commit(manifest(generation=2))
    with pytest.raises(DamagedFile, match="lacks a partition"):
        newest_manifests(storage)


@pytest.mark.parametrize("now", [NOON, None])
def test_a_lake_keeps_the_time_of_its_creation(storage, now):
    open_lake(storage, lambda: "lake", now)
    open_lake(storage, lambda: "other", NOON + 1)
    assert read_creation_time(storage) == now


@pytest.mark.parametrize("is_indexed", [False, True])
@pytest.mark.parametrize("hours", [(1, 2, 3, 4), (4, 3, 2, 1)])
def test_versions_are_ordered_by_their_release_or_else_by_their_use(storage, hours, is_indexed):
    versions = [contract(FLAG.replace("24h", f"{hour}h")) for hour in hours]
    used, released = versions[:2], versions[2:]
    store = ContractStore(storage)
    uses = {}
    for offset, version in enumerate(used):
        store.save(version)
        uses[version.version] = ContractUse(flag_key="route", offsets={"exposures": (0, offset)})
    for version in [*released, contract(FLAG.replace("key: route", "key: other"))]:
        store.backdate(version, NOON, "host")
    if is_indexed:
        store.index_releases()

    stored = stored_contracts(storage, [manifest(contracts=uses)], "route")
    assert [version.version for version in stored] == [version.version for version in versions]
    assert releases_of(storage, "route") == [ContractRelease("route", file.version, NOON, "host") for file in released]


def test_a_step_without_terms_gets_those_of_its_flag_file(storage):
    plan = contract(PLAN.format(key="route", plan="canary: 5%, test: 14d"))
    approval = {"approved_at": to_datetime(NOON), "by": "ada", "version": plan.version}
    step = Step(flag_key="route", experiment_key="test", number=1, kind="stop", split=Split(), **approval)
    store = ContractStore(storage)
    assert [store.steps.append(step, ()) for _ in range(2)] == [True, False]
    assert store.steps.read("route") == (step,)

    store.save(plan)
    [read] = ContractStore(storage).steps.read("route")
    assert (read.terms.candidate, read.terms.is_inferred) == ("candidate", True)
    assert msgspec.structs.replace(read, terms=None) == step


def test_a_plan_is_withdrawn_once_no_worker_has_objected_in_time(storage):
    withdrawals = PlanWithdrawals(storage)
    withdrawals.report_missing({"a", "b"}, NOON)
    withdrawals.report_missing({"a"}, NOON + 1)
    assert [withdrawals.withdrawn(NOON + TIME_TO_OBJECT + delay) for delay in (-1, 0)] == [set(), {"a"}]
