"""Workers use the flag file that a plan's steps have made, whatever their own files are."""

import os
import shutil

import pytest

from operations.readout_jobs.local_flag import local_flag_file
from pipeline.flag_files.in_use import FlagsInUse, known_flags
from sinks.committing.contract_store import ContractStore
from tests.support.flag_services.splits import FlagdFlag
from tests.support.rehearsal import ScriptedRehearsal


@pytest.fixture
def release(tmp_path):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        yield ScriptedRehearsal(tmp_path, flag)


def state(book, release):
    return book.flags[release.flag.key].state_at(release.now)


def test_touching_or_editing_the_file_undoes_no_step(release):
    release.begin_canary()
    os.utime(release.file, (release.now / 1e6 + 1,) * 2)
    assert state(release.files.read(), release) == "canary"
    assert local_flag_file(release.file.parent, release.settings.lake, release.flag.key).note is None

    release.file.write_text(release.file.read_text().replace("ai_platform", "search"))
    os.utime(release.file, (release.now / 1e6 + 1,) * 2)
    newer = local_flag_file(release.file.parent, release.settings.lake, release.flag.key).newer
    assert state(known_flags(release.file.parent, release.storage).contracts, release) == "canary"
    assert [*release.files.read()] == [newer]
    assert (newer.owner, newer.state_at(release.now), release.files.outdated_count) == ("search", "canary", 0)


def test_a_worker_with_an_older_file_applies_the_steps_to_the_newer_one(release, tmp_path):
    shutil.copytree(release.file.parent, tmp_path / "old")
    release.file.write_text(release.file.read_text().replace("ai_platform", "search"))
    release.files.read()
    release.files = FlagsInUse(tmp_path / "old", ContractStore(release.storage), release.clock)
    release.begin_canary()
    [contract] = release.files.read()
    assert (contract.owner, contract.state_at(release.now), release.files.outdated_count) == ("search", "canary", 1)


def test_the_lake_stores_events_only_under_files_that_earlier_versions_can_read(release):
    release.begin_canary()
    store = ContractStore(release.storage)
    assert [store.load(version).plan for version in store.versions()] == [None, None]
