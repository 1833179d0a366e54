"""Query results as text, CSV and JSON."""

import json
from collections.abc import Iterator
from csv import reader
from io import StringIO

import duckdb
import pytest

from cli.query.formats import SHOWN_ROWS, OutputFormat, format_result


@pytest.fixture
def connection() -> Iterator[duckdb.DuckDBPyConnection]:
    with duckdb.connect() as connection:
        yield connection


def printed(
    connection: duckdb.DuckDBPyConnection, sql: str, form: OutputFormat = "text", width: int | None = None
) -> list[str]:
    return "\n".join(format_result(connection.sql(sql), form, width)).split("\n")


def test_a_table_aligns_numbers_to_the_right(connection: duckdb.DuckDBPyConnection) -> None:
    assert printed(connection, "VALUES ('control', 3840), ('b', NULL)") == [
        "col0     col1",
        "───────  ────",
        "control  3840",
        "b        NULL",
    ]


def test_a_terminal_shows_the_first_rows_and_a_file_gets_all(connection: duckdb.DuckDBPyConnection) -> None:
    rows = f"FROM range({SHOWN_ROWS + 1})"
    assert len(printed(connection, rows)) == 2 + SHOWN_ROWS + 1
    assert printed(connection, rows, width=80)[-2:] == [
        "  999",
        "the first 1,000 rows; for all of them add --csv or --json, or write to a file",
    ]
    assert printed(connection, f"FROM range({SHOWN_ROWS})", width=80)[-1] == "  999"


def test_no_more_rows_are_read_than_a_terminal_shows(connection: duckdb.DuckDBPyConnection) -> None:
    """Reading all 10^14 rows would take days."""
    assert len(printed(connection, "SELECT range * 2 AS a FROM range(100_000_000_000_000)", width=80)) == 1_003


def test_a_few_wide_rows_are_printed_with_one_column_per_line(connection: duckdb.DuckDBPyConnection) -> None:
    found = printed(connection, "SELECT 'conversation' AS unit, 1 AS n UNION ALL VALUES ('user', 2)", width=12)
    assert found == ["unit  conversation", "   n  1", "", "unit  user", "   n  2"]


def test_many_wide_rows_are_cut(connection: duckdb.DuckDBPyConnection) -> None:
    found = printed(connection, "SELECT 'conversation' AS unit, range AS n FROM range(21)", width=14)
    assert found[:3] == ["unit         …", "──────────── …", "conversation …"]


def test_texts_of_several_lines_are_readable(connection: duckdb.DuckDBPyConnection) -> None:
    assert printed(connection, "SELECT 1 AS a, e'one\\ntwo\\n' AS text") == ["   a  1", "text  one", "      two"]


@pytest.mark.parametrize("form", ["text", "csv", "json"])
def test_control_characters_in_values_are_escaped(connection: duckdb.DuckDBPyConnection, form: OutputFormat) -> None:
    assert all("\x1b" not in line for line in printed(connection, "SELECT e'\\x1b[2J' AS a", form, width=80))


def test_csv_distinguishes_null_from_an_empty_text(connection: duckdb.DuckDBPyConnection) -> None:
    sql = "SELECT 1 AS a, NULL AS b, '' AS c, 'x,\"y\"' AS d, 0.5 AS e, true AS f, MAP {'cost': 0.5} AS g, 1 / 0.0 AS h"
    found = printed(connection, sql, "csv")
    assert found == ['"a","b","c","d","e","f","g","h"', '1,,"","x,""y""",0.5,true,"{""cost"":0.5}",inf']
    assert next(reader(found[1:]))[3] == 'x,"y"'


def test_csv_escapes_text_that_looks_like_a_formula(connection: duckdb.DuckDBPyConnection) -> None:
    texts = ["=1+1", "+49", "-5", "@x", "\t=1", "\r=1", "a=b", "'"]
    rows = connection.sql("""SELECT unnest($1) AS "=a", -0.5 AS b, -3::HUGEINT AS c""", params=[texts])
    header, *found = reader(StringIO("\n".join(format_result(rows, "csv", None)), newline=""))
    assert header == ["'=a", "b", "c"]
    assert found == [[f"'{text}" if text[0] in "=+-@\t\r" else text, "-0.5", "-3"] for text in texts]


def test_csv_of_no_rows_has_a_header(connection: duckdb.DuckDBPyConnection) -> None:
    assert printed(connection, "SELECT 1 AS a WHERE false", "csv") == ['"a"']


def test_json_preserves_the_type_of_each_value(connection: duckdb.DuckDBPyConnection) -> None:
    sql = "SELECT 1 AS a, 0.5 AS b, sum(3) AS c, NULL AS d, MAP {'cost': 0.5} AS e, ['x'] AS f, true AS g, 'NaN' AS h"
    [row] = printed(connection, sql, "json")
    assert json.loads(row) == {
        "a": 1,
        "b": 0.5,
        "c": 3,
        "d": None,
        "e": {"cost": 0.5},
        "f": ["x"],
        "g": True,
        "h": "NaN",
    }


def test_json_has_no_infinity_and_no_nan(connection: duckdb.DuckDBPyConnection) -> None:
    [row] = printed(connection, "SELECT 1 / 0.0 AS a, -1 / 0.0 AS b, 'nan'::DOUBLE AS c, ['inf'::DOUBLE] AS d", "json")
    assert row == '{"a":null,"b":null,"c":null,"d":[null]}'


def test_json_keeps_columns_that_have_the_same_name(connection: duckdb.DuckDBPyConnection) -> None:
    [row] = printed(connection, "SELECT 1 AS a, 2 AS a, 3 AS a_1, 4 AS A, 5 AS a", "json")
    assert row == '{"a":1,"a_2":2,"a_1":3,"A":4,"a_3":5}'
