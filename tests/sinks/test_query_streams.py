"""A query raises the same error whether it fails before its first batch or after it."""

import re

import duckdb
import pyarrow as pa
import pytest

from hatch_build import PACKAGES
from sinks.query_streams import stream_batches
from tests.support import ROOT


@pytest.fixture
def connection():
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("SET streaming_buffer_size = '10KB'")
        yield connection


def test_all_rows_arrive_in_batches(connection):
    reader = stream_batches(connection.sql("FROM range(5)"), 2)
    assert reader.schema == pa.schema([("range", pa.int64())])
    assert [batch["range"].to_pylist() for batch in reader] == [[0, 1], [2, 3], [4]]


@pytest.mark.parametrize(
    ("failing", "error"),
    [
        ("error('no')", duckdb.InvalidInputException),
        ("('a' || range)::BIGINT", duckdb.ConversionException),
        ("9223372036854775807 + range", duckdb.OutOfRangeException),
    ],
)
def test_an_error_after_the_first_batch_keeps_its_class(connection, failing, error):
    reader = stream_batches(connection.sql("FROM range(200_000)").select(f"if(range < 199_000, 0, {failing})"), 100)
    assert len(next(reader)) == 100
    with pytest.raises(error):
        reader.read_all()


def test_a_file_that_is_deleted_during_the_stream_is_named(connection, tmp_path):
    files = [tmp_path / f"{number}.parquet" for number in range(20)]
    for file in files:
        connection.sql("FROM range(10_000)").to_parquet(str(file))
    connection.execute("SET async_threads = 0")

    reader = stream_batches(connection.read_parquet([*map(str, files)]), 100)
    files[-1].unlink()
    with pytest.raises(duckdb.IOException, match=files[-1].name):
        reader.read_all()


def test_no_other_module_opens_a_stream_itself():
    opens_stream = re.compile(r"\.(to_arrow_reader|fetch_arrow_reader|fetch_record_batch|arrow)\(")
    modules = [module for package in PACKAGES for module in (ROOT / package).rglob("*.py")]
    assert [module.name for module in modules if opens_stream.search(module.read_text())] == ["query_streams.py"]
