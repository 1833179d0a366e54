"""SQL expressions that parse IDs, times and numbers as people, spreadsheets and programs write them.

A notation is an expression that reads a cell, or is NULL if the cell does not fit. All cells of a column share one
notation, so that `13/06/2026` in one row settles what `06/07/2026` means in another.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Literal, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from sinks.sql_text import literal

Notations = Mapping[str, str]
"""SQL expressions by the name of their notation. The standard notation comes first."""

DateOrder = Literal["day-first", "month-first"]

END_OF_DAY: Final = "INTERVAL 86399999999 MICROSECOND"

CURRENCY: Final = r"[A-Z]{0,2}[$€£¥₹₩]|USD|EUR|GBP|JPY|CHF|CAD|AUD|INR|CNY"

_NULLS: Final = (
    *("", "-", "--", "–", "—", ".", "null", "(null)", "<null>", "[null]", r"\n", r"\\n", "undefined"),
    *("nan", "nat", "<na>", "#n/a", "#nv", "#null!", "(blank)", "0000-00-00", "0000-00-00 00:00:00"),
)
_NULLS_OR_WORDS: Final = ("na", "n/a", "none", "nil")
"""These mean "no value" for an ID, a time or a number. As text, `NA` may be a region, and `none` a variation."""

_SPACES: Final = " \t\u00a0\u202f\u200b\x1a"
_GROUPING: Final = " \u00a0\u202f''\u2019"  # between thousands, besides a dot or comma; escaped for SQL

_CLOCKS: Final = ("", " %H:%M:%S", " %H:%M", " %H:%M:%S.%n", " %I:%M:%S %p", " %I:%M %p")
_NAMED_MONTHS: Final = ("%d-%b-%y", "%d-%b-%Y", "%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y")
_DATE: Final = r"\d{4}[/-]\d\d?[/-]\d\d?"
_CLOCK: Final = r"[T ]+\d\d?:\d\d(:\d\d(\.\d+)?)?"
_COMPACT_DATE: Final = r"20\d\d(0[1-9]|1[0-2])[0-3]\d"
_ZONES: Final = {
    "Z": 0,
    "UTC": 0,
    "GMT": 0,
    "WET": 0,
    "WEST": 1,
    "CET": 1,
    "CEST": 2,
    "EET": 2,
    "EEST": 3,
    "JST": 9,
    "EST": -5,
    "EDT": -4,
    "MST": -7,
    "MDT": -6,
    "PST": -8,
    "PDT": -7,
}
"""Hours ahead of UTC. BST, CST and IST are left out: each stands for several zones."""


class CellType(NamedTuple):
    """The type that a column is read as: an ID, a time or a number."""

    noun: str
    example: str
    notations: Callable[[str, str], Notations]
    """Takes a cell and its SQL type; returns no notations if that SQL type cannot be converted."""


def trim_sql(column: str) -> str:
    """Return a text cell without surrounding spaces; NULL if it is empty."""
    return f"nullif(trim({column}, '{_SPACES}'), '')"


def values_and_words(cells: pa.Array, *, has_nulls: bool) -> tuple[pa.Array, pa.Array]:
    """Return two arrays: the cells with every spelling of "no value" replaced by null, and the ambiguous spellings.

    The second array keeps replaced texts that may be meant literally, such as `NA` for North America. If the file
    format has real nulls (`has_nulls`), it keeps every replaced text that is not empty.
    """
    texts = pc.utf8_trim(cells, _SPACES)
    lower = pc.ascii_lower(texts)
    values = pc.if_else(pc.is_in(lower, pa.array(_NULLS + _NULLS_OR_WORDS)), None, texts)
    words = [*filter(None, _NULLS), *_NULLS_OR_WORDS] if has_nulls else _NULLS_OR_WORDS
    return values, pc.if_else(pc.is_in(lower, pa.array(words)), texts, None)


def as_value(text: str) -> str:
    """Return SQL for a trimmed cell, with NULL for every spelling of "no value"."""
    return f"CASE WHEN lower({text}) NOT IN ({', '.join(map(literal, _NULLS + _NULLS_OR_WORDS))}) THEN {text} END"


def without_currency(cell: str, sign: str) -> str:
    """Return a cell without this currency sign. Any other sign stays, so that such an amount fails to parse."""
    pattern = rf"^(-?)\Q{sign}\E[{_SPACES}]?|[{_SPACES}]?\Q{sign}\E$"
    return rf"regexp_replace({cell}, {literal(pattern)}, '\1')"


def is_date(cell: str, sql_type: str) -> str:
    """Return whether a valid time is a date without a time of day."""
    if sql_type.startswith("TIMESTAMP"):
        return "false"
    return rf"NOT regexp_matches({cell}::VARCHAR, ':|\d{{9}}|\dT\d')"


def is_midnight(cell: str, time: str) -> str:
    """Return whether a time is midnight, in UTC or in the zone that the cell names."""
    return rf"(epoch_us({time}) % 86400000000 = 0 OR regexp_matches({cell}::VARCHAR, '[T ]00:00(:00(\.0+)?)?[ +-]'))"


def _id_notations(cell: str, sql_type: str) -> Notations:
    """Read 1001.0 as 1001 and Excel's ="007" as 007. An ID that was rounded, as in 1.23457E+15, becomes NULL."""
    if sql_type in {"FLOAT", "DOUBLE"}:
        exact_below = 2**24 if sql_type == "FLOAT" else 2**53
        is_exact = f"abs({cell}) < {exact_below}"
    else:
        is_exact = rf"NOT regexp_full_match({cell}::VARCHAR, '\d([.,]\d+)?[eE]\+\d+')"
    text = rf"""regexp_replace({cell}::VARCHAR, '^(?:(\d+)\.0+|="(.+)")$', '\1\2')"""
    return {"text": f"CASE WHEN {is_exact} THEN {text} END"}


def _time_notations(cell: str, sql_type: str) -> Notations:
    if sql_type.startswith(("TIMESTAMP", "DATE")):
        return {"standard": f"{cell}::TIMESTAMPTZ"}
    if _is_number(sql_type):
        return {"standard": _digits_time(f"{cell}::VARCHAR")}
    if sql_type != "VARCHAR":
        return {}
    return {
        "ISO 8601": f"CASE {_iso_time(cell)} END",  # a subset of "standard" that is much quicker to plan
        "standard": _standard_time(cell),
        "day first": f"coalesce({_local_time(cell, '%d/%m', './-')}, {_standard_time(cell)})",
        "month first": f"coalesce({_local_time(cell, '%m/%d', '/-')}, {_standard_time(cell)})",
    }


def _ordered_time_notations(order: DateOrder, cell: str, sql_type: str) -> Notations:
    other = "month first" if order == "day-first" else "day first"
    return {name: value for name, value in _time_notations(cell, sql_type).items() if name != other}


def _iso_time(cell: str) -> str:
    return f"""WHEN regexp_full_match({cell}, '{_DATE}({_CLOCK}Z?)?')
    THEN make_timestamptz(epoch_us(try_cast(replace({cell}, 'Z', '') AS TIMESTAMP)))"""


def _standard_time(cell: str) -> str:
    """Return SQL that parses the unambiguous time formats."""
    local = rf"try_cast(regexp_extract({cell}, '^{_DATE}{_CLOCK}') AS TIMESTAMP)"
    zone = f"regexp_extract({cell}, '[A-Z][A-Za-z_/]*$')"
    with_seconds = rf"regexp_replace({cell}, '([T ]\d+:\d\d)( ?[+-])', '\1:00\2')"
    return rf"""CASE
    {_iso_time(cell)}
    WHEN regexp_full_match({cell}, '{_DATE}{_CLOCK} ?[+-]\d\d(:?\d\d)?')
        THEN try_cast(regexp_replace({with_seconds}, ' ([+-])', '\1') AS TIMESTAMPTZ)
    WHEN regexp_full_match({cell}, '{_DATE}{_CLOCK} ({"|".join(_ZONES)})')
        THEN ({local} - to_hours(MAP {_ZONES}[{zone}]))::TIMESTAMPTZ
    WHEN regexp_full_match({cell}, '{_DATE}{_CLOCK} [A-Za-z]+/[\w/+-]+') THEN try_cast({cell} AS TIMESTAMPTZ)
    WHEN regexp_full_match({cell}, '\d{{8}}T\d{{6}}Z?')
        THEN try_strptime(left({cell}, 15), '%Y%m%dT%H%M%S')::TIMESTAMPTZ
    WHEN regexp_full_match({cell}, '[\d.]+') THEN {_digits_time(cell)}
    WHEN regexp_matches({cell}, '^{_DATE} ') THEN {_parse(cell, "%Y-%m-%d")}
    WHEN regexp_matches({cell}, '[A-Za-z]{{3}}.*\d') THEN {_parse(cell, *_NAMED_MONTHS)} END"""


def _digits_time(cell: str) -> str:
    """Parse a time such as 20260607101530, or a Unix time from 2001 to 2096 in seconds to nanoseconds.

    A value such as 2026060710 could be either, so it becomes NULL.
    """
    digits = f"split_part({cell}, '.', 1)"
    microseconds = f"rpad(replace({cell}, '.', ''), 16, '0')::BIGINT"
    return rf"""CASE
    WHEN regexp_full_match({cell}, '{_COMPACT_DATE}(\d{{4}}|\d{{6}}|\d{{9}})?(\.0+)?')
        THEN try_strptime(rpad({digits}, 17, '0'), '%Y%m%d%H%M%S%g')::TIMESTAMPTZ
    WHEN regexp_full_match({digits}, '{_COMPACT_DATE}[0-2]\d') THEN NULL
    WHEN regexp_full_match({cell}, '[1-3](\d{{3}}){{3,6}}(\.\d+)?') THEN make_timestamptz({microseconds}) END"""


def _local_time(cell: str, day_and_month: str, separators: str) -> str:
    """Read a date that begins with the day or the month; its year may have two digits."""
    text = rf"trim(regexp_replace({cell}, '^(\d+)[./-](\d+)[./-](\d+),? *', '\1/\2/\3 '))"
    return rf"""CASE WHEN regexp_matches({cell}, '^(\d\d?[{separators}]){{2}}(\d\d)?\d\d\b')
    THEN {_parse(text, f"{day_and_month}/%y", f"{day_and_month}/%Y")} END"""


def _parse(text: str, *dates: str) -> str:
    formats = [date + clock for date in dates for clock in _CLOCKS]
    return f"try_strptime(replace({text}, '\u202f', ' '), {formats})::TIMESTAMP::TIMESTAMPTZ"


def _number_notations(cell: str, sql_type: str) -> Notations:
    if sql_type == "BOOLEAN" or _is_number(sql_type):
        return {"standard": f"{cell}::DOUBLE"}
    if sql_type != "VARCHAR":
        return {}
    signed = f"replace({cell}, '−', '-')"
    return {
        "dot for decimals": f"coalesce(try_cast({signed} AS DOUBLE), try_cast({cell} AS BOOLEAN)::DOUBLE)",
        "comma for thousands": _grouped_number(signed, thousands=",", decimals="."),
        "comma for decimals": _grouped_number(signed, thousands=".", decimals=","),
    }


def _grouped_number(cell: str, thousands: str, decimals: str) -> str:
    marks = thousands + _GROUPING
    return rf"""CASE
    WHEN regexp_full_match({cell}, '[+-]?(\d+|[1-9]\d{{0,2}}([{marks}]\d{{3}})+)([{decimals}]\d+)?([eE][+-]?\d+)?')
    THEN try_cast(replace(translate({cell}, '{marks}', ''), ',', '.') AS DOUBLE) END"""


def _is_number(sql_type: str) -> bool:
    return sql_type.endswith(("INT", "INTEGER", "FLOAT", "DOUBLE")) or sql_type.startswith("DECIMAL")


ID: Final = CellType("an exact ID", "text, with all its digits", _id_notations)
TIME: Final = CellType("an unambiguous time", "2026-06-07T10:15:30Z", _time_notations)
NUMBER: Final = CellType("a number", "1234.5", _number_notations)


def time_in_order(order: DateOrder | None) -> CellType:
    """Return the time type for dates such as `06/07/2026`, if it is known whether the day or the month is first."""
    return TIME if order is None else TIME._replace(notations=partial(_ordered_time_notations, order))
