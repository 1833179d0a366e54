"""A backtest as a page: one HTML file that needs no network and no script."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from readout.show import signal_words as words
from readout.show.web.axes import svg_path
from readout.show.web.page import from_template
from signals.backtest.result import Backtest, RuleBacktest

_WIDTH: Final = 840
_HEIGHT: Final = 200


def page(backtest: Backtest) -> str:
    """Return the page of a backtest, with a chart of what each rule measured."""
    begin = datetime.fromisoformat(backtest["from"])
    end = datetime.fromisoformat(backtest["until"])

    def x_position(time: str) -> float:
        return round((datetime.fromisoformat(time) - begin) / (end - begin) * _WIDTH, 1)

    def curves(rule: RuleBacktest) -> Iterator[str]:
        """Yield the SVG path of each variation. The variation with the worst value is last, so it is drawn on top."""
        worst = rule["reached"]["value"]
        for curve in sorted(rule["curves"], key=lambda curve: worst in {point["value"] for point in curve["points"]}):
            yield svg_path(
                None if point["value"] is None else (x_position(point["at"]), _y_position(rule, point["value"]))
                for point in curve["points"]
            )

    return from_template(
        "backtest.html",
        backtest=backtest,
        words=words,
        curves=curves,
        across=x_position,
        down=_y_position,
        height=_HEIGHT,
    )


def _y_position(rule: RuleBacktest, value: float) -> float:
    """Return how far down a value is in the chart of its rule."""
    points = [point for curve in rule["curves"] for point in curve["points"]]
    values = [point["value"] or 0 for point in points]
    highest = float(max([*values, 1.25 * rule["limit"]]))  # leaves space above the threshold
    lowest = float(min([0, *values, rule["limit"]]))
    return round(_HEIGHT * (highest - value) / (highest - lowest), 1) if highest > lowest else _HEIGHT
