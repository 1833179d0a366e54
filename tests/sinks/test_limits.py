"""Queries stay within the machine's memory and disk, or say what they lack."""

import duckdb
import pytest

from cli.console import ExitCode, exit_on_error
from unit_metrics.files.session import limit_memory, open_database


@pytest.mark.parametrize(("cores", "megabytes", "threads"), [(2, 900, 2), (32, 900, 4), (32, 100, 1)])
def test_no_more_threads_run_than_fit_into_the_memory_limit(cores, megabytes, threads):
    with duckdb.connect(config={"threads": cores}) as connection:
        limit_memory(connection, megabytes)
        assert connection.sql("SELECT current_setting('threads')").fetchall() == [(threads,)]


def test_a_query_without_temporary_disk_space_fails_with_a_one_line_error(capsys):
    with open_database() as connection:
        limit_memory(connection, 20)
        connection.execute("SET max_temp_directory_size = '1MB'")
        with pytest.raises(SystemExit) as ended, exit_on_error():
            connection.execute("CREATE TABLE large AS SELECT hash(range) FROM range(20_000_000)")

    [line] = capsys.readouterr().err.splitlines()
    assert "set TMPDIR to a larger disk" in line
    assert ended.value.code == ExitCode.UNREACHABLE
