"""Tables of Parquet and CSV files, as people, spreadsheets and programs save them."""

from datetime import UTC, date, datetime, timedelta

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from contracts.errors import UnreadableTable
from contracts.flags import Table
from unit_metrics.lake.warehouse_rows import read_table_rows

pytestmark = pytest.mark.nightly

EXPECTED = [("1001", datetime(2026, 6, 17, 10, 15, tzinfo=UTC), 1234.5), ("1002", datetime(2026, 6, 18, tzinfo=UTC), 2)]
HEAD = "customer id,refunded at,amount"


def read(folder, name="refunds.csv", value="amount"):
    table = Table(name, "customer id", "refunded at")
    return [tuple(row.values()) for batch in read_table_rows(table, value, folder) for row in batch.to_pylist()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        f"{HEAD}\n1001,2026-06-17T10:15:00Z,1234.5\n1002,2026-06-18 00:00,2\n",
        f'\ufeff{HEAD}\r\n"1001","2026-06-17 12:15:00 +0200","1,234.50"\r\n"1002","2026-06-18 00:00","2.00"\r\n',
        "customer id;refunded at;amount\n1001;17.06.2026 10:15;1.234,50\n1002;18.06.2026 0:00;2,00",
        "customer id;refunded at;amount\n1001;17/06/2026 10:15;1\u202f234,50\n1002;18/06/2026 0:00;2,00",
        (
            "Refunds\tJune 2026\n\ncustomer id\tnote\trefunded at\tamount\n"
            "1001\t'\t6/17/26 10:15 AM\t1234.5\n1002\t\t6/18/26 12:00 AM\t2\nTotal\t\t\t1236.5\n"
        ),
        "sep=|\nCustomer ID |refunded at| amount\n1001.0|1781691300|1234.5\n1002.0|1781740800000|2\nNaN|1781740800|7\n",
    ],
    ids=[
        "program",
        "quoted, with a BOM",
        "German spreadsheet",
        "French spreadsheet",
        "American spreadsheet",
        "numbers for all",
    ],
)
def test_common_csv_dialects_are_read(tmp_path, text):
    (tmp_path / "refunds.csv").write_text(text, "utf-8")
    assert read(tmp_path) == EXPECTED


def test_a_table_that_is_not_utf_8_is_refused(tmp_path):
    (tmp_path / "refunds.csv").write_text(f"{HEAD},note\nzoë,2026-06-17T10:15Z,yes,für\n", "latin-1")
    with pytest.raises(UnreadableTable, match=r"refunds\.csv:2: .*save it as UTF-8"):
        read(tmp_path)


def test_a_date_without_a_time_means_the_end_of_that_day(tmp_path):
    """A refund on the day of the exposure must count as later than the exposure."""
    (tmp_path / "refunds.csv").write_text(f"{HEAD}\n1001,2026-06-17,1\n")
    pq.write_table(
        pa.table({"customer id": [1001], "refunded at": [date(2026, 6, 17)], "amount": [True]}),
        tmp_path / "refunds.parquet",
    )
    end = datetime(2026, 6, 18, tzinfo=UTC) - timedelta(microseconds=1)
    assert read(tmp_path) == read(tmp_path, "refunds.parquet") == [("1001", end, 1)]


def test_a_pattern_reads_all_files(tmp_path):
    """The files may have different types. Empty files and marker files are skipped."""
    times = pa.array([at for _, at, _ in EXPECTED], pa.timestamp("ms"))
    pq.write_table(pa.table({"customer id": [1001.0], "refunded at": times[:1], "amount": [1234.5]}), tmp_path / "a.x")
    pq.write_table(pa.table({"amount": ["2"], "customer id": ["1002"], "refunded at": times[1:]}), tmp_path / "b.x")
    (tmp_path / "c.x").write_text(f"{HEAD}\n1003,2026-06-18 00:00,\n")
    (tmp_path / "_SUCCESS.x").touch()
    assert sorted(read(tmp_path, "*.x")) == [*EXPECTED, ("1003", EXPECTED[1][1], None)]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "there is no file {folder}/refunds.csv, or it is empty"),
        (f"{HEAD}\n", "no row of refunds.csv has a unit and a time"),
        ("customer id,amount\n1,2\n", "{folder}/refunds.csv has no column 'refunded at'; it has: customer id, amount"),
        (
            f"{HEAD}\n1,06/07/2026,2\n",
            (
                "{folder}/refunds.csv:2: '06/07/2026' in the column 'refunded at' may be read as day first or month "
                "first; save it as 2026-06-07T10:15:30Z"
            ),
        ),
        (
            f'{HEAD}\n1,2026-06-07,"1,234"\n',
            (
                "{folder}/refunds.csv:2: '1,234' in the column 'amount' may be read as comma for thousands or comma "
                "for decimals; save it as 1234.5"
            ),
        ),
        (
            f"{HEAD}\n1,2026-06-07,2\n2,2026-06-07,3 EUR\n",
            "{folder}/refunds.csv:3: '3 EUR' in the column 'amount' is not a number; correct it, or save it as 1234.5",
        ),
        (
            f"{HEAD}\n1,2026-06-07,2\n1,2026-06-07,1,234\n1,2026-06-07,3\n",
            "{folder}/refunds.csv:3: the row has 4 cells and the header 3; quote cells that contain ','",
        ),
        ("PK\x03\x04", "{folder}/refunds.csv is a workbook; save it as CSV"),
    ],
)
def test_an_unreadable_table_is_reported_in_one_sentence(tmp_path, text, problem):
    (tmp_path / "refunds.csv").write_text(text)
    with pytest.raises(UnreadableTable) as error:
        read(tmp_path)
    assert str(error.value) == problem.format(folder=tmp_path)


def test_user_supplied_names_are_escaped_in_sql(tmp_path):
    """File and column names are never run as SQL. The name of an existing file is never read as a pattern."""
    name = 'it\'s [1] "*".csv'
    (tmp_path / name).write_text('customer id,refunded at,"a\'); DROP ""x"""\n1,2026-06-17T10:15Z,5\n')
    assert read(tmp_path, name, 'a\'); DROP "x"') == [("1", EXPECTED[0][1], 5)]
