"""A connection reads the files that manifests name, and with a flag only that flag's."""

import shutil
from pathlib import Path

import pytest

from contracts.errors import DamagedFile, UnknownFlag
from contracts.flags import load_contract
from sinks.committing.contract_store import ContractRelease, ContractStore, stored_contracts
from sinks.committing.lineage import Lineage, newest_manifests
from sinks.storage import LocalStorage
from sinks.views import connect
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import BEGIN, FLAG, Unit, joined
from unit_metrics.views import count_unaccounted, read_with_retries

DAY = 24 * 60
CONTRACTS = (load_contract(FLAG, "a.yaml"), load_contract(FLAG.replace("answers", "other"), "b.yaml"))


@pytest.fixture
def lake(tmp_path: Path) -> Path:
    """`other` has run for ten days and `answers` for the last two; the units of the last day are open."""
    lab = Lab(contracts=CONTRACTS)
    for day in range(10):
        for number in range(6):
            unit = Unit(f"u{day}-{number}", "control", day * DAY, resolved=True)
            flag = b"answers" if day >= 8 and number == 0 else b"other"
            lab.publish("exposures", unit.exposure().replace(b"answers", flag))
            lab.publish("outcomes", *(outcome.replace(b"answers", flag) for outcome in unit.outcomes()))
    return joined(tmp_path / "lake", lab)


def ask(lake: Path, sql: str, flag: str | None = None):
    with read_with_retries(
        lake, lambda connection: connection.sql(sql).to_arrow_table().to_pylist(), flag=flag
    ) as rows:
        return rows


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("flag", ["answers", "other"])
def test_a_flag_snapshot_has_the_same_rows_as_the_full_lake_for_that_flag(lake: Path, flag: str) -> None:
    with connect(lake) as whole, connect(lake, flag=flag) as part:
        for view in ("facts", "events", "open_events", "open_units", "contracts"):
            expected = whole.sql(f"FROM {view} WHERE flag_key = '{flag}' ORDER BY ALL").to_arrow_table()
            assert len(expected)
            assert part.sql(f"FROM {view} ORDER BY ALL").to_arrow_table() == expected


@pytest.mark.slow
def test_a_missing_file_fails_only_the_queries_that_need_it(lake: Path) -> None:
    file = min(lake.glob("tables/facts/*/*"))
    file.unlink()
    assert ask(lake, "SELECT unit_id FROM facts", "answers") == [{"unit_id": "u8-0"}]
    assert ask(lake, "FROM events")
    for flag in ("other", None):
        with pytest.raises(DamagedFile, match=f"{file.relative_to(lake)} is missing"):
            ask(lake, "FROM facts", flag)


def test_days_before_a_time_are_left_out(lake: Path) -> None:
    with connect(lake, flag="other", since=int(BEGIN.timestamp() + 7 * DAY * 60) * 1_000_000) as connection:
        assert connection.sql("SELECT min(unit_id) FROM facts").fetchall() == [("u7-0",)]


@pytest.mark.slow
def test_a_stray_file_is_not_counted(lake: Path) -> None:
    file = max(lake.glob("tables/facts/*/*"))
    shutil.copy(file, file.with_name("copy.parquet"))
    assert len(ask(lake, "FROM facts")) == 54
    assert len(ask(lake, "FROM facts", "answers")) == 1


def test_records_in_files_missing_from_the_manifest_count_as_unaccounted(lake: Path) -> None:
    with read_with_retries(lake, count_unaccounted, flag="answers") as records:
        assert records == 0
    storage = LocalStorage(lake)
    (manifest,) = newest_manifests(storage)
    lost = next(file for file in manifest.files_as_published() if file.table == "events")
    files = tuple(file for file in manifest.files_as_published() if file != lost)
    Lineage(storage, manifest.partition).commit(manifest.successor("b", 0, (), files=files))
    with read_with_retries(lake, count_unaccounted, flag="answers") as records:
        assert records == lost.rows == 12


def test_events_without_a_flag_are_read_if_they_may_be_in_a_window(tmp_path: Path) -> None:
    lab = Lab(contracts=CONTRACTS)
    lab.publish("exposures", Unit("u", "control", 0, None).exposure())
    lab.publish("outcomes", *Unit("u", "control", 9 * DAY, resolved=True, knows_flag=False).outcomes())
    joined(tmp_path, lab, everything=True)
    assert not ask(tmp_path, "FROM unit_events", "answers")
    with connect(tmp_path, flag="answers", longest_window=10 * DAY * 60_000_000) as connection:
        assert connection.sql("SELECT unit_id FROM unit_events").fetchall() == [("u",)]


def test_an_unknown_flag_is_an_error_that_lists_the_others(lake: Path) -> None:
    with pytest.raises(UnknownFlag, match="no flag answer; it has: answers, other"):
        connect(lake, flag="answer")


def test_the_releases_and_contracts_of_other_flags_are_not_read(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    store = ContractStore(storage)
    for number, contract in enumerate(CONTRACTS):
        store.save(contract)
        store.add_release(ContractRelease(contract.flag_key, contract.version, 0, ""), number)
    store.releases()
    store.index_releases()
    for name in ("releases/000001.json", f"contracts/{CONTRACTS[1].version}.yaml"):
        (tmp_path / name).write_text("[")
    assert [contract.flag_key for contract in stored_contracts(storage, [], "answers")] == ["answers"]
