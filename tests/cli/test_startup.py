"""Commands start without the libraries that they do not use."""

import pytest

from tests.support.commands import run

pytestmark = pytest.mark.slow


def test_a_worker_starts_without_pandas_and_the_sql_libraries() -> None:
    imports = run({"PYTHONPROFILEIMPORTTIME": "1"}, "worker", "--help").stderr
    packages = {line.rpartition("|")[2].strip().partition(".")[0] for line in imports.splitlines() if "." in line}
    assert "pyarrow" in packages
    assert packages.isdisjoint({"pandas", "duckdb", "jinja2"})
