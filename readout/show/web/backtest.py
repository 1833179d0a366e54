"""A backtest as a page: one HTML file that needs no network and no script."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from readout.show import signal_words as words
from readout.show.web.page import from_template
from signals.backtest import Json

_WIDTH: Final = 840
_HEIGHT: Final = 200


def page(backtest: Json) -> str:
    begin, end = (datetime.fromisoformat(backtest[name]) for name in ("from", "until"))

    def x_position(time: str) -> float:
        return round((datetime.fromisoformat(time) - begin) / (end - begin) * _WIDTH, 1)

    def curves(rule: Json) -> Iterator[str]:
        """Yield the SVG path of each variation, with the worst variation last."""
        worst = rule["reached"]["value"]
        for curve in sorted(rule["curves"], key=lambda curve: worst in {point["value"] for point in curve["points"]}):
            command = "M"
            path = ""
            for point in curve["points"]:
                if point["value"] is None:
                    command = "M"
                else:
                    path += f"{command}{x_position(point['at'])},{_y_position(rule, point['value'])}"
                    command = "L"
            yield path

    return from_template(
        "backtest.html",
        backtest=backtest,
        words=words,
        curves=curves,
        across=x_position,
        down=_y_position,
        height=_HEIGHT,
    )


def _y_position(rule: Json, value: float) -> float:
    """Return how far down a value is in the chart of its rule. Values below 0 are drawn at the bottom."""
    points = [point for curve in rule["curves"] for point in curve["points"]]
    values = [point["value"] or 0 for point in points]
    top = float(max([*values, 1.25 * rule["limit"]])) or 1
    return round(_HEIGHT * (1 - max(value, 0) / top), 1)
