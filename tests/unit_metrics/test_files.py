"""Users' files are read whole, or refused with the line and the value."""

import csv
import gzip
import io
import json
import re
from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake
from hypothesis import given, settings
from hypothesis import strategies as st

from contracts.errors import ContractError, UnreadableTable
from contracts.flags import Table, load_contract
from contracts.wire import limits
from tests.support.pages import docs
from unit_metrics.files.delimited import CsvFile, refuse
from unit_metrics.files.ids import read_ids
from unit_metrics.lake.warehouse_rows import read_table_rows

TIME = "2026-06-07T10:15:30Z"


def read(folder, pattern):
    return pa.Table.from_batches(read_table_rows(Table(pattern, "id", "at"), "amount", folder)).to_pydict()


def read_csv(folder, content):
    (folder / "r.csv").write_bytes(content.encode() if isinstance(content, str) else content)
    return read(folder, "r.csv")


def refund(amount):
    return pa.table({"id": ["a"], "at": [TIME], "amount": [amount], "shop": ["a b/ü"]})


@pytest.mark.slow
@settings(max_examples=10 * settings().max_examples)
@given(st.lists(st.lists(st.text("ab'\"#\\,;|\t\n", min_size=1), min_size=3, max_size=3)), st.sampled_from(",;|\t"))
def test_any_cells_survive_a_csv_round_trip(rows, separator):
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n").writerows([["x", "y", "z"], *rows])
    text.seek(0)
    assert [cells for _, cells in CsvFile("r.csv", text, ["x"]).rows(refuse)] == rows


@pytest.mark.slow_variations
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-8", "gzip"])
def test_compression_line_endings_and_null_spellings_are_read(tmp_path, encoding):
    text = f"id,at,amount\r\n#1007,{TIME},1\n'9€,{TIME},\\N\rz',{TIME},(null)\r\nid,at,amount\n\"a,b\",{TIME},4"
    rows = read_csv(tmp_path, gzip.compress(text.encode()) if encoding == "gzip" else text.encode(encoding))
    assert rows["unit_id"] == ["#1007", "'9€", "z'", "a,b"]
    assert rows["value"] == [1, None, None, 4]


def test_different_time_formats_give_the_same_time(tmp_path):
    spellings = [
        *(
            "2026-06-07 11:15:00 Europe/London",
            "2026-06-07 10:15",
            "2026-06-07T12:15+02:00",
            "2026-06-07 12:15:00 CEST",
        ),
        *("20260607101500", "202606071015", "20260607T101500Z", "1780827300.0", "1780827300000000000"),
        *("07-Jun-2026 10:15", "2026/6/7 10:15:00.0000000", "2026-06-07 10:15:00 AM", "07.06.2026 10:15:00.000"),
    ]
    rows = read_csv(tmp_path, "id,at,amount\n" + "".join(f"a,{time},1\n" for time in spellings))
    assert rows["event_time"] == [datetime(2026, 6, 7, 10, 15, tzinfo=UTC)] * len(spellings)


@pytest.mark.parametrize(("zone", "hour"), [("", 23), ("+02:00", 21)])
def test_dates_saved_as_midnight_are_dates(tmp_path, zone, hour):
    rows = read_csv(tmp_path, f"id,at,amount\na,2026-06-07 00:00:00{zone},1\n")
    assert rows["event_time"] == [datetime(2026, 6, 7, hour, 59, 59, 999_999, tzinfo=UTC)]


@pytest.mark.parametrize(("other", "meant"), [("2,5", 1200), ("2.5", 1.2)])
def test_an_ambiguous_notation_is_resolved_by_another_row(tmp_path, other, meant):
    assert read_csv(tmp_path, f"id;at;amount\na;{TIME};1.200\nb;{TIME};{other}")["value"] == [meant, 2.5]


REFUSED = {
    "'1.200' in the column 'amount' may be read as": f"a;{TIME};1.200",
    "10:15:30 BST' in the column 'at'": "a;2026-06-07 10:15:30 BST;1",
    "'2026060710'": "a;2026060710;1",
    "is not an exact ID": f"1,23457E+15;{TIME};1",
    "does not end properly": f'a;{TIME};1;"big\nb;{TIME};1;',
    "encloses the rows up to line 6": f'a;{TIME};1;"big\nb;{TIME};1;12"',
    "is not a number": f"a;{TIME};{'x' * 500_000}",
    "the line has over": "x" * 3_000_000,
}


@pytest.mark.slow_variations
@pytest.mark.parametrize("problem", REFUSED)
def test_a_file_error_is_short_and_names_the_right_line(tmp_path, problem):
    with pytest.raises(UnreadableTable, match=rf"r\.csv:5: .*{re.escape(problem)}") as error:
        read_csv(tmp_path, f'Refunds\nid;at;amount;note\na;{TIME};950;"two\nlines"\n{REFUSED[problem]}\n')
    assert len(str(error.value)) < 400


def test_temporary_files_are_skipped_and_a_missing_column_is_named(tmp_path):
    for name in ("_day=1/a.parquet", "_temporary/0/a.parquet", "a.parquet.tmp", "a.tmp.parquet", "~$a.parquet"):
        (tmp_path / "_wh" / name).parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(refund(1), tmp_path / "_wh" / name)
    assert read(tmp_path, "_wh/**/*")["value"] == [1]

    pq.write_table(refund(1).drop_columns("amount"), tmp_path / "_wh/z.parquet")
    with pytest.raises(UnreadableTable, match=r"z\.parquet has no column 'amount'"):
        read(tmp_path, "_wh/**/*")


@pytest.mark.slow
@pytest.mark.parametrize("place", ["tmp_path", "bucket_lake"])
def test_a_delta_table_is_read_at_its_newest_version(request, place):
    folder = request.getfixturevalue(place)
    for amount in (1000, 10):
        options = {"mode": "overwrite", "partition_by": "shop", "storage_options": {"allow_http": "true"}}
        write_deltalake(f"{folder}/wh", refund(amount), **options)
    for pattern in ("wh", "wh/*/*.parquet"):
        assert read(folder, pattern)["value"] == [10]


def test_an_iceberg_table_is_refused(tmp_path):
    for name in ("data/a.parquet", "metadata/v1.metadata.json"):
        (tmp_path / name).parent.mkdir()
        pq.write_table(refund(1), tmp_path / name)
    with pytest.raises(UnreadableTable, match="is an Iceberg table"):
        read(tmp_path, "data/*.parquet")


@pytest.mark.parametrize("column", [None, "user"])
@pytest.mark.parametrize(
    ("encoding", "line"), [("cp1250", 5_002), ("utf-16", 1), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32", 1)]
)
def test_another_encoding_is_refused_with_its_line(tmp_path, column, encoding, line):
    file = tmp_path / "ids.csv"
    file.write_text("user\n" + "ada\r\n" * 5_000 + "łukasz\n", encoding)
    with pytest.raises(UnreadableTable, match=f"ids.csv:{line}: .*save it as UTF-8"):
        read_ids(file, column)


def test_ids_come_from_a_list_or_a_column(tmp_path):
    file = tmp_path / "ids"
    file.write_text('#1\r\n"two"\n\nauth0|3\na,b\nNA\n#1\n', "utf-8-sig")
    assert read_ids(file) == ["#1", "two", "auth0|3", "a,b", "NA"]
    file.write_text("day;User\n1;007\n2;8.0\n")
    assert read_ids(file, "user") == ["007", "8"]
    file.write_text("user\nauth0|3\n")
    assert read_ids(file, "user") == ["auth0|3"]
    pq.write_table(pa.table({"user": [7, None]}), file)
    assert read_ids(file) == ["7"]


def test_every_file_limit_is_documented():
    stated = re.findall(r"\| ([\d,e+]+) \|$", docs("files"), re.MULTILINE)
    assert stated == [f"{value:,}" for name, value in vars(limits).items() if name.isupper()]


@pytest.mark.parametrize("start", ["*", "1"], ids=["alias", "number"])
def test_an_error_in_a_flag_file_is_short_and_has_its_line(start):
    with pytest.raises(ContractError, match=r"flag\.yaml:2: ") as error:
        load_contract(f"flag:\n  key: {start}{'9' * 50_000}\n", "flag.yaml")
    assert len(str(error.value)) < 400


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    "amounts", [("$0.5", "-$1,200.50", "0"), ("0,5 €", "-1.200,50 €", "0"), ("USD 0.5", "USD -1200.5", "0")]
)
def test_a_currency_sign_is_read(tmp_path, amounts):
    rows = read_csv(tmp_path, "id;at;amount\n" + "".join(f"a;{TIME};{amount}\n" for amount in amounts))
    assert rows["value"] == [0.5, -1200.5, 0]


def test_a_second_currency_is_refused(tmp_path):
    with pytest.raises(UnreadableTable, match="'€3' in the column 'amount' is not a number"):
        read_csv(tmp_path, "id,at,amount\n" + "".join(f"a,{TIME},{amount}\n" for amount in ("$1", "$2", "€3")))


def test_a_partition_folder_adds_a_column_but_never_replaces_a_column(tmp_path):
    folder = tmp_path / "amount=7" / "at=2026-06-07"
    folder.mkdir(parents=True)
    pq.write_table(refund(1).drop_columns("at"), folder / "a.parquet")
    rows = read(tmp_path, "*/*/*.parquet")
    assert (rows["value"], rows["event_time"][0].day) == ([1], 7)


def test_a_json_array_may_exceed_the_line_length_limit(tmp_path):
    rows = [{"id": "a", "at": TIME, "amount": number, "note": "], {" * 2_000} for number in range(600)]
    (tmp_path / "r.json").write_text(json.dumps(rows))
    assert read(tmp_path, "r.json")["value"] == [*range(600)]
    (tmp_path / "r.json").write_text(json.dumps(rows[:3])[:-9])
    with pytest.raises(UnreadableTable, match="element 3 is not valid JSON"):
        read(tmp_path, "r.json")
