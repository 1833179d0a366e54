"""A backtest as a page: one HTML file that needs no network and no script."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from readout import signal_words as words
from readout.web.page import from_template
from signals.backtest import Json

_WIDTH: Final = 840
_HEIGHT: Final = 200


def page(backtest: Json) -> str:
    begin, end = (datetime.fromisoformat(backtest[name]) for name in ("from", "until"))

    def across(time: str) -> float:
        return round((datetime.fromisoformat(time) - begin) / (end - begin) * _WIDTH, 1)

    def curves(rule: Json) -> Iterator[str]:
        """Yield the path of each variation, that of the worst one last."""
        worst = rule["reached"]["value"]
        for curve in sorted(rule["curves"], key=lambda curve: worst in {point["value"] for point in curve["points"]}):
            pen, path = "M", ""
            for point in curve["points"]:
                if point["value"] is None:
                    pen = "M"
                else:
                    path += f"{pen}{across(point['at'])},{_down(rule, point['value'])}"
                    pen = "L"
            yield path

    return from_template(
        "backtest.html", backtest=backtest, words=words, curves=curves, across=across, down=_down, height=_HEIGHT
    )


def _down(rule: Json, value: float) -> float:
    """Return how far down a value is in the chart of its rule. Values below 0 are drawn at the bottom."""
    values = [point["value"] or 0 for curve in rule["curves"] for point in curve["points"]]
    top = float(max([*values, 1.25 * rule["limit"]])) or 1
    return round(_HEIGHT * (1 - max(value, 0) / top), 1)
