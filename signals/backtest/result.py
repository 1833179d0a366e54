"""The result of a backtest, as `evidence backtest --json` prints it. Times are ISO texts."""

from typing import Any, Literal, TypedDict

from signals.rules.detector import Measure


class Point(TypedDict):
    """A point of a chart. It has no value if there were too few units."""

    at: str
    value: float | None


class Curve(TypedDict):
    """What a rule has measured for a variation, or for the whole flag."""

    variation: str | None
    segment: str | None
    points: list[Point]


class WorstValue(TypedDict):
    """The worst point of a rule's curves."""

    value: float | None
    variation: str | None


class Setting(TypedDict):
    """A field of a rule, as a flag file has it."""

    name: str
    value: str | float | None


class Shortage(TypedDict):
    """Why a rule could not fire, or only late, and the settings with which it could."""

    variation: str | None
    text: str
    settings: list[Setting]


class RuleBacktest(TypedDict):
    """When a rule would have fired, how close it came, and which threshold would not have fired."""

    name: str
    title: str
    measure: Measure
    limit: float
    worse: Literal["above", "below"]
    window_minutes: float
    minimum_units: int
    most_units: int
    shortage: Shortage | None
    reached: WorstValue
    quiet: float | None
    """The strictest value of the main threshold at which the rule would not have fired. A duration is in µs."""
    quiet_settings: list[Setting]
    """The same for each threshold, if the rule has several."""
    fired: list[dict[str, Any]]
    """The JSON of each `Signal`."""
    curves: list[Curve]
    interval_minutes: int | None
    """The time that each point covers; None if it covers the rule's sliding window."""


Backtest = TypedDict(
    "Backtest",
    {
        "flag_key": str,
        "file": str,
        "from": str,
        "until": str,
        "events": int,
        "rules": list[RuleBacktest],
        "incidents": list[dict[str, Any]],  # the JSON of each `Incident`
        "changed_data": list[dict[str, Any]],  # the JSON of each `Signal` about changed data
    },
)
