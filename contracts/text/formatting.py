"""Formats values, shares and durations for people, in all commands, pages and notifications."""

import math
import re
from decimal import Decimal
from typing import Final

from contracts.durations import DAY, HOUR, MINUTE

_SMALL: Final = 1e-2
_MAX_WRITTEN_OUT: Final = 1e21  # larger numbers get an exponent, so that they fit a table
_THOUSAND: Final = 1_000
_TIME_UNITS: Final = ((DAY, "day", "d"), (HOUR, "hour", "h"), (MINUTE, "minute", "min"), (1_000_000, "second", "s"))
_MAX_COUNT_WITH_DECIMAL: Final = 10
_SINGULAR_VERBS: Final = {"are": "is", "were": "was", "have": "has", "go": "goes"}
_CURRENCIES: Final = {"USD": "$", "EUR": "€", "GBP": "£"}


def amount(value: float | None, kind: str = "mean") -> str:
    """Format a value according to the kind of its metric, or the measure of its rollback rule."""
    if value is None:
        return "–"
    match kind:
        case "proportion":
            return f"{value * 100:.{2 if 0 < value < _SMALL else 1}f}%"
        case "share" | "relative":
            return percent(value)
        case "points":
            return f"{_format_number(value * 100)} points"
        case "minutes":
            return duration(value * MINUTE, short=True)
        case _:
            return _format_number(value)


def single_value(value: float) -> str:
    """Format one unit's value, which people compare with its records: 990.87, 12,345.67 or 0.030948."""
    if abs(value) >= _MAX_WRITTEN_OUT:
        return _format_number(value)
    return digits(value, 6) if abs(value) < _THOUSAND else digits(round(value, 2), 15)


def in_unit(number: str, unit: str | None) -> str:
    """Return a written number with its unit of measurement, as in 840 ms or −$0.02."""
    if unit is None:
        return number
    if symbol := _CURRENCIES.get(unit):
        unsigned = number.lstrip("+−")
        return number.removesuffix(unsigned) + symbol + unsigned
    return f"{number} {unit}"


def plural(noun: str) -> str:
    """Return the regular plural of a noun: `rows`, `companies`, `searches`."""
    if re.search("[^aeou]y$", noun):
        return noun[:-1] + "ies"
    return noun + ("es" if noun.endswith(("ss", "x", "ch", "sh")) else "s")


def noun_for(number: float, noun: str) -> str:
    """Return a noun in the form that follows a number."""
    return noun if number == 1 else plural(noun)


def verb_for(number: float, verb: str) -> str:
    """Return the form of a plural verb that agrees with a number: `is` for 1 and `are`."""
    return _SINGULAR_VERBS.get(verb, plural(verb)) if verb and number == 1 else verb


def count_of(number: int, noun: str, verb: str = "") -> str:
    """Return a number with its noun, and optionally its verb: `1 row`, `1,200 rows are`."""
    return f"{number:,} {noun_for(number, noun)} {verb_for(number, verb)}".rstrip()


def with_article(noun: str) -> str:
    """Return a name from a flag file with its indefinite article: `an unsafe_answer`, `a user`."""
    starts_with_vowel = re.match(r"(?!eu|one|uni[^dmn]|us[aeu]|ut[ei]|ur[il])[aeiou]|hour|honest", noun, re.IGNORECASE)
    return f"{'an' if starts_with_vowel else 'a'} {noun}"


def percent(value: float) -> str:
    """Format a share with three significant digits, for comparison with a threshold: 5.25%."""
    return f"{_format_number(value * 100)}%"


def share(value: float) -> str:
    """Format a share for a sentence: 24%, or 2.4% if it is below 10%."""
    needs_decimal = 0 < value < 10 * _SMALL and round(value * 1000) % 10
    return f"{value * 100:.1f}%" if needs_decimal else f"{value * 100:.0f}%"


def duration(microseconds: float, *, short: bool = False) -> str:
    """Return a length of time, as in 1 hour, 90 minutes or 2.5 days; `short` gives 1 h, 90 min or 2.5 d."""
    for size, name, symbol in _TIME_UNITS:
        count = max(microseconds, 0) / size
        count = round(count, 1 if count < _MAX_COUNT_WITH_DECIMAL and size >= MINUTE else 0)
        unit = symbol if short else noun_for(count, name)
        if count == 1 or count >= 2:  # noqa: PLR2004 - 90 minutes read better than 1.5 hours
            break
    return f"{count:,g} {unit}"


def digits(value: float, max_digits: int = 12) -> str:
    """Format a number with at most `max_digits` significant digits, and never with an exponent."""
    return f"{Decimal(f'{value or 0:.{max_digits}g}'):,f}".replace("-", "−")


def _format_number(value: float) -> str:
    if _MAX_WRITTEN_OUT <= abs(value) < math.inf:
        return f"{value:.3g}".replace("-", "−")
    if abs(value) >= _THOUSAND - 0.5:
        return digits(round(value, 0))
    return digits(value, 3 if abs(value) >= _SMALL else 2)
