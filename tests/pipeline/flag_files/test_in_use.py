"""All workers of a lake use the same contracts, even if their flag files differ."""

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

from contracts.errors import ContractError, DamagedFile, SettingsError, StorageUnavailable
from contracts.flags import ContractBook, load_contract
from contracts.releases.planned_flags import PlannedFlag
from operations.dev.starter import StarterFlag
from pipeline.flag_files.in_use import FlagsInUse, known_flags
from responder.release.approvals import new_step
from runtime.settings import load
from sinks.committing.contract_store import ContractStore
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, NOON

OTHER = FLAG.replace("key: route\n", "key: other\n").replace("key: route_test", "key: other_test")
TWELVE = FLAG.replace("24h", "12h")


class Workers:
    """Workers on one lake, each with its own directory. The clock advances by a second at each call."""

    def __init__(self, home: Path) -> None:
        self.storage = MemoryStorage()
        self.home = home
        self.now = NOON

    def clock(self) -> int:
        self.now += 1_000_000
        return self.now

    def write(self, worker: str, text: str, file: str = "route.yaml", changed_at: int = 0) -> None:
        """Give a worker a flag file; `changed_at` is its modification time in µs, now by default."""
        path = self.home / worker / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        time = changed_at or self.clock()
        os.utime(path, ns=(time * 1_000, time * 1_000))

    def start(self, worker: str) -> tuple[FlagsInUse, ContractBook]:
        flags = FlagsInUse(self.home / worker, ContractStore(self.storage), self.clock)
        return flags, flags.read()


@pytest.fixture
def workers(tmp_path: Path) -> Workers:
    return Workers(tmp_path)


def windows(book: ContractBook | None) -> dict[str, int]:
    """Return the fact window of each flag, in hours."""
    assert book is not None
    return {flag: contract.window_us // 3_600_000_000 for flag, contract in book.flags.items()}


def test_a_flag_loaded_by_one_worker_is_known_to_all_workers(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    workers.write("a", FLAG)
    workers.write("b", FLAG)
    workers.write("b", OTHER, "other.yaml")
    a, book = workers.start("a")
    assert windows(book) == {"route": 24}
    assert windows(workers.start("b")[1]) == {"other": 24, "route": 24}
    assert windows(a.reload()) == {"other": 24, "route": 24}
    assert a.reload() is None
    [line] = caplog.messages
    assert line.startswith("flag other: this worker has no file for it; using ")
    assert line.endswith("/b/other.yaml")


def test_all_workers_use_a_new_version_as_soon_as_one_worker_has_it(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    """During a deployment some workers still have the old file, and may restart with it."""
    workers.write("a", FLAG)
    workers.write("b", FLAG)
    (a, _), (b, _) = workers.start("a"), workers.start("b")
    workers.write("b", TWELVE)
    assert windows(b.reload()) == windows(a.reload()) == {"route": 12}
    assert (a.outdated_count, b.outdated_count) == (1, 0)
    [line] = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert f"{workers.home / 'a' / 'route.yaml'} is not used" in line
    assert f"{workers.home / 'b' / 'route.yaml'} was changed later" in line
    a, book = workers.start("a")
    assert windows(book) == {"route": 12}
    workers.write("a", TWELVE)
    assert a.reload() is None, "the same text"
    assert a.outdated_count == 0


def test_a_new_text_is_used_whatever_the_modification_time_of_its_file(workers: Workers) -> None:
    """In reproducible container images, all files have the same time."""
    workers.write("a", FLAG, changed_at=1_000_000)
    workers.start("a")
    workers.write("a", TWELVE, changed_at=1_000_000)
    assert windows(workers.start("a")[1]) == {"route": 12}


def test_a_file_that_is_changed_back_is_used_again(workers: Workers) -> None:
    workers.write("a", FLAG)
    a, _ = workers.start("a")
    workers.write("a", TWELVE)
    assert windows(a.reload()) == {"route": 12}
    workers.write("a", FLAG)
    assert windows(a.reload()) == {"route": 24}
    assert windows(workers.start("a")[1]) == {"route": 24}


def test_a_flag_with_a_deleted_file_is_kept_until_another_flag_has_its_experiment(workers: Workers) -> None:
    workers.write("a", FLAG)
    workers.write("a", OTHER, "other.yaml")
    a, _ = workers.start("a")
    (workers.home / "a" / "other.yaml").unlink()
    assert a.reload() is None
    workers.write("a", OTHER.replace("key: other\n", "key: successor\n"), "successor.yaml")
    assert windows(a.reload()) == {"route": 24, "successor": 24}


def test_a_changed_flag_file_takes_effect_only_once_stored_in_the_lake(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    """A worker with a read-only disk must not stop because of a flag file."""
    workers.write("a", FLAG)
    a, _ = workers.start("a")
    workers.write("a", TWELVE)

    def fail(operation: str, name: str) -> None:
        if operation == "create_once":
            raise StorageUnavailable(f"cannot write {name}: Read-only file system")

    workers.storage.on_call = fail
    assert a.reload() is None
    assert a.reload() is None
    [line] = caplog.messages
    assert line.endswith("Read-only file system")
    workers.storage.on_call = lambda _operation, _name: None
    assert windows(a.reload()) == {"route": 12}


def test_workers_that_publish_different_flag_files_at_once_end_up_using_the_same_version(workers: Workers) -> None:
    """Both try to create the same release number."""
    workers.write("a", FLAG)
    workers.write("b", TWELVE)
    b = FlagsInUse(workers.home / "b", ContractStore(workers.storage), workers.clock)

    def overtake(operation: str, name: str) -> None:
        if operation == "create_once" and name.startswith("releases/"):
            workers.storage.on_call = lambda _operation, _name: None
            b.read()

    workers.storage.on_call = overtake
    _, book = workers.start("a")
    changed = b.reload()
    assert windows(book) == windows(changed) == {"route": 24}, "it came last"


def test_an_invalid_file_keeps_its_last_version_while_other_files_take_effect(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    workers.write("a", FLAG)
    a, _ = workers.start("a")
    workers.write("a", FLAG.replace("24h", "soon"))
    workers.write("a", OTHER, "other.yaml")
    assert windows(a.reload()) == {"other": 24, "route": 24}
    assert a.reload() is None
    file = workers.home / "a" / "route.yaml"
    assert (a.invalid_files, a.outdated_count) == ([str(file)], 0)
    [line] = caplog.messages
    assert line.startswith(f"{file}:12: experiment.metrics.resolved.window: ")
    assert line.endswith("; route: the last valid version stays in use")
    assert windows(workers.start("a")[1]) == {"other": 24, "route": 24}, "at a start, too"
    workers.write("a", TWELVE)
    assert windows(a.reload()) == {"other": 24, "route": 12}
    assert a.invalid_files == []


def test_a_worker_starts_despite_a_file_that_was_never_valid(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    workers.write("a", FLAG.replace("24h", "soon"))
    with pytest.raises(ContractError, match=r"route\.yaml:12"):
        workers.start("a")
    workers.write("a", OTHER, "other.yaml")
    assert windows(workers.start("a")[1]) == {"other": 24}
    [line] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert "the lake has no valid version of this file" in line


def test_a_copied_file_does_not_replace_the_original_flag_file(workers: Workers) -> None:
    """The original stays in use when the copy appears, when the original changes, and after a restart."""
    workers.write("a", FLAG)
    a, _ = workers.start("a")
    workers.write("a", FLAG.replace("24h", "1h"), "copy.yaml")
    assert a.reload() is None
    workers.write("a", TWELVE)
    assert windows(a.reload()) == windows(workers.start("a")[1]) == {"route": 12}
    assert a.invalid_files == [str(workers.home / "a" / "copy.yaml")]


def test_a_flag_keeps_its_last_version_if_an_edit_duplicates_another_experiment_key(workers: Workers) -> None:
    workers.write("a", FLAG)
    workers.write("a", OTHER, "first_by_name.yaml")
    a, _ = workers.start("a")
    workers.write("a", OTHER.replace("other_test", "route_test").replace("24h", "1h"), "first_by_name.yaml")
    assert a.reload() is None
    assert a.invalid_files == [str(workers.home / "a" / "first_by_name.yaml")]


def test_a_missing_directory_changes_nothing_after_the_start(
    workers: Workers, caplog: pytest.LogCaptureFixture
) -> None:
    """A volume that is unmounted for a while must not stop the worker."""
    workers.write("a", FLAG)
    a, _ = workers.start("a")
    (workers.home / "a").rename(workers.home / "unmounted")
    assert a.reload() is None
    assert a.reload() is None
    [line] = caplog.messages
    assert line.endswith("the previous flag files stay in use")


@pytest.mark.parametrize("byte", [b"\0", b"\xff"], ids=["not JSON", "not UTF-8"])
def test_the_error_for_a_damaged_release_names_its_file(workers: Workers, byte: bytes) -> None:
    workers.write("a", FLAG)
    workers.start("a")
    [name] = workers.storage.list("releases")
    text = workers.storage.read(name)
    workers.storage.delete(name)
    workers.storage.create_once(name, text.replace(b"route", byte + b"oute", 1))
    with pytest.raises(DamagedFile, match=f"{name} was changed after it was written"):
        workers.start("a")


def test_commands_know_the_flags_that_workers_know(workers: Workers) -> None:
    workers.write("a", FLAG)
    workers.start("a")
    workers.write("b", OTHER)
    workers.write("b", FLAG.replace("24h", "soon"), "wrong.yaml")
    files = known_flags(workers.home / "b", workers.storage)
    assert files.contracts.flags.keys() == {"route", "other"}
    assert [Path(error.file).name for error in files.errors] == ["wrong.yaml"]


def test_a_reverted_file_on_a_lake_with_only_its_steps_is_refused_with_the_fix(workers: Workers) -> None:
    now = datetime(2026, 6, 1, tzinfo=UTC)
    first = StarterFlag("chat", "a", "b", plan={"canary": "5%", "test": "14d"}, names=("v1", "v2")).save(
        workers.home, now
    )
    later = load_contract(first.text.replace("v2", "v3").replace("chat_test", "next_test"), "chat.yaml")
    steps = ContractStore(workers.storage).steps
    for file in (first, later):
        flag = PlannedFlag(file, steps.read("chat"))
        step = new_step(flag, "ab", flag.split_of("ab"), now, by="ada")
        steps.append(step.settled("verified", now, ""), flag.records)

    workers.write("a", first.text)
    with pytest.raises(SettingsError, match="the later release next_test has users; restore its file"):
        workers.start("a")


def test_a_file_that_outlasts_the_retention_is_invalid_and_stays_out_of_the_lake(workers: Workers) -> None:
    workers.write("a", FLAG)
    workers.write("a", OTHER.replace("24h", "90d"), "other.yaml")
    folder = workers.home / "a"
    flags = FlagsInUse(folder, ContractStore(workers.storage), lambda: NOON, load(keep_events="90d").retention_problem)
    assert windows(flags.read()) == {"route": 24}
    assert flags.invalid_files == [str(folder / "other.yaml")]
