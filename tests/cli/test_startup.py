"""Commands start without the libraries that they do not use."""

import pytest

from tests.support.commands import run
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow


def imported_packages(settings, *arguments):
    imports = run(settings | {"PYTHONPROFILEIMPORTTIME": "1"}, *arguments).stderr
    return {line.rpartition("|")[2].strip().partition(".")[0] for line in imports.splitlines() if "." in line}


def test_a_worker_starts_without_pandas_and_the_sql_libraries() -> None:
    packages = imported_packages({}, "worker", "--help")
    assert "pyarrow" in packages
    assert packages.isdisjoint({"pandas", "duckdb", "jinja2"})


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["status", "dlq ls"])
def test_a_lake_without_rejected_records_is_checked_without_the_libraries_for_data(tmp_path, bootstrap, command):
    play = Play(tmp_path / "lake")
    play.call(0, "ada", "control")
    play.work()
    settings = {"EVIDENCE_LAKE": str(play.root), "EVIDENCE_BOOTSTRAP_SERVERS": bootstrap}

    packages = imported_packages(settings, *command.split())
    assert "confluent_kafka" in packages
    assert packages.isdisjoint({"numpy", "pyarrow", "duckdb"})
