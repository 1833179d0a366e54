"""Reads the panels and queries of the dashboard."""

import json
from collections.abc import Iterator
from typing import Any, Final

from tests.support import ROOT

FILE: Final = ROOT / "monitoring" / "grafana" / "dashboards" / "evidence.json"


def panels() -> list[dict[str, Any]]:
    """Return all panels but the rows that group them."""
    return [panel for panel in json.loads(FILE.read_text())["panels"] if panel["type"] != "row"]


def queries(rate_interval: str) -> Iterator[tuple[str, str]]:
    """Yield the title and each expression of every panel, with `rate_interval` for Grafana's variable."""
    for panel in panels():
        for target in panel["targets"]:
            yield panel["title"], target["expr"].replace("$__rate_interval", rate_interval)
