"""A bundle saves requests, and never changes what a reader finds."""

import pytest

from sinks.committing.contract_store import ContractStore, releases_of, stored_contracts
from sinks.storage.bundles import read_files, update_bundle
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, contract


class CountingStorage(MemoryStorage):
    """Counts the files that are read."""

    reads = 0

    def read(self, name):
        self.reads += 1
        return super().read(name)


@pytest.fixture
def storage():
    storage = CountingStorage()
    for name in "abc":
        storage.create_once(f"steps/{name}", name.encode())
    update_bundle(storage, "steps")
    return storage


def read_steps(storage):
    return read_files(storage, storage.versions("steps"))


def test_a_restore_that_removes_and_replaces_files_is_noticed(storage):
    storage.delete("steps/b", "steps/c")
    storage.create_once("steps/b", b"other")
    storage.create_once("steps/d", b"new")
    assert read_steps(storage) == {"steps/a": b"a", "steps/b": b"other", "steps/d": b"new"}


def test_a_damaged_bundle_is_ignored_and_written_again(storage):
    [bundle] = storage.list("bundles")
    content = storage.read(bundle)
    storage.replace(bundle, content[:-1])
    assert read_steps(storage) == {f"steps/{name}": name.encode() for name in "abc"}
    update_bundle(storage, "steps")
    assert storage.read(bundle) == content


def test_twenty_versions_of_a_flag_file_take_one_request_per_directory():
    storage = CountingStorage()
    store = ContractStore(storage)
    for number in range(20):
        store.backdate(contract(f"{FLAG}# {number}\n"), number, "here")
    store.releases()
    store.index_releases()

    storage.reads = 0
    assert len(stored_contracts(storage, (), "route")) == len(releases_of(storage, "route")) == 20
    assert storage.reads == 2
