"""Values, shares and lengths of time as people read them, in readouts and in signals."""

from typing import Final

from contracts.durations import HOUR, MINUTE

_SMALL: Final = 1e-2
_THOUSAND: Final = 1_000


def amount(value: float | None, kind: str) -> str:
    """Return a metric's value; proportions in percent."""
    if value is None:
        return "–"
    if kind == "proportion":
        return f"{value * 100:.{2 if 0 < value < _SMALL else 1}f}%"
    if abs(value) >= _THOUSAND:
        return f"{value:,.0f}".replace("-", "−")
    return (f"{value:.3g}" if abs(value) >= _SMALL or value == 0 else f"{value:.2g}").replace("-", "−")


def share(value: float) -> str:
    """Return a share of units in percent, with a digit where it is small."""
    return f"{value * 100:.1f}%" if 0 < value < 10 * _SMALL and round(value * 1000) % 10 else f"{value * 100:.0f}%"


def duration(seconds: float) -> str:
    """Return a metric window, as in 7 days."""
    for unit, length in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds >= length:
            return f"{seconds / length:g} {unit}{'' if seconds == length else 's'}"
    return f"{seconds:g} seconds"


def length_of(microseconds: float) -> str:
    """Return a length of time, as in 15 minutes or 4 hours."""
    is_long = microseconds >= 2 * HOUR
    return f"{round(microseconds / (HOUR if is_long else MINUTE), 1):g} {'hours' if is_long else 'minutes'}"
