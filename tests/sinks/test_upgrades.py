"""What older and later versions leave in a lake is read, or refused with the advice to upgrade."""

import hashlib
import json

import pytest

from contracts.errors import LakeError
from signals.store import SignalStore
from sinks.committing.archives import ARCHIVE_SCHEMAS, table_files
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.committing.manifest import ArchiveRef
from sinks.formats import version_1
from sinks.formats.parquet import write_parquet
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import manifest, rows_of, stamp
from tests.support.pipeline.lab import FLAG
from tests.support.signals.example import SIGNAL


def test_archived_files_of_version_1_have_the_columns_that_their_manifest_names() -> None:
    storage, schema = MemoryStorage(), ARCHIVE_SCHEMAS["files"]
    old = schema.remove(schema.get_field_index("columns"))
    row = {"table": "facts", "name": "tables/a", "rows": 1, "size": 2, "crc32": 3}
    written = write_parquet(storage, "archives/a", rows_of(old, row), old, stamp())
    archive = ArchiveRef(name="archives/a", holds="files", rows=1, size=written.size, crc32=written.crc32)
    (file,) = table_files(storage, manifest(archives=(archive,), columns={"facts": 21}))
    assert (file.name, file.columns) == ("tables/a", 21)


def test_files_are_moved_back_from_directories_that_a_compaction_renamed() -> None:
    storage, directory = MemoryStorage(), "tables/facts/dt=2026-06-07"
    for name in ("small", "other"):
        storage.create_once(f"staging/p00000/1-a/swapped/{directory}/old0/{name}", name.encode())
    version_1.restore_swapped_files(storage, "staging/p00000/1-a", [f"{directory}/small"])
    assert storage.list("tables") == [f"{directory}/other"]


def test_new_fields_of_signals_and_releases_are_ignored() -> None:
    storage = MemoryStorage()
    signal = json.loads(SIGNAL.to_bytes()) | {"new": 1}
    storage.create_once("signals/later.json", json.dumps(signal).encode())
    assert SignalStore(storage).all() == [SIGNAL]
    release = {"flag_key": "route", "version": "1", "changed_at": 2, "source": "here"}
    storage.create_once("releases/000000.json", json.dumps(release | {"new": 1}).encode())
    assert ContractStore(storage).releases() == [ContractRelease(**release)]


def test_a_contract_with_fields_of_a_later_version_says_to_upgrade() -> None:
    storage = MemoryStorage()
    text = f"{FLAG}new: {{}}\n".encode()
    version = hashlib.sha256(text).hexdigest()[:16]
    storage.create_once(f"contracts/{version}.yaml", text)
    with pytest.raises(LakeError, match=r"new: is not a field.*; a later version of this software wrote it, upgrade"):
        ContractStore(storage).load(version)
