"""Grafana can read the dashboard, and its panels use existing metrics."""

import json
import re
from itertools import combinations
from typing import Any

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from pipeline.telemetry.metrics import METRICS
from responder.respond.metrics import RESPONDER_METRICS
from tests.support.deployment.dashboard import FILE, panels, queries


def test_the_dashboard_follows_the_schema_of_grafana() -> None:
    """Grafana's models of dashboard, panels and queries read and write each field unchanged."""
    register_default_plugins()
    written = json.loads(FILE.read_text())
    read = json.loads(JSONEncoder().encode(Dashboard.from_json(written)))
    assert list(lost(written, read)) == []


def lost(written: Any, read: Any, path: str = "$") -> list[str]:  # JSON
    """Return the paths of all values in `written` that are missing or different in `read`."""
    if isinstance(written, dict) and isinstance(read, dict):
        return [each for name in written for each in lost(written[name], read.get(name), f"{path}.{name}")]
    if isinstance(written, list) and isinstance(read, list) and len(written) == len(read):
        pairs = enumerate(zip(written, read, strict=True))
        return [each for place, (a, b) in pairs for each in lost(a, b, f"{path}[{place}]")]
    return [] if written == read else [path]


def test_panels_use_existing_metrics() -> None:
    names = {name for _, query in queries("1m") for name in re.findall(r"\bevidence_\w+", query)}
    assert {re.sub(r"_(bucket|sum)$", "", name) for name in names} <= METRICS.keys() | RESPONDER_METRICS.keys()
    assert "evidence_records_total" in names


def test_the_first_row_shows_the_present_and_missing_data_is_not_green() -> None:
    for panel in (panel for panel in panels() if panel["type"] == "stat"):
        defaults = panel["fieldConfig"]["defaults"]
        assert panel["targets"][0]["instant"]
        assert defaults["thresholds"]["steps"][0]["color"] != "green"
        assert defaults["mappings"][-1]["options"]["result"]["text"] == "Unknown"


def test_panels_have_a_description() -> None:
    assert [panel["title"] for panel in panels() if not panel.get("description")] == []


def test_panels_do_not_overlap() -> None:
    ids = [panel["id"] for panel in panels()]
    assert len(set(ids)) == len(ids)
    for one, other in combinations(panels(), 2):
        assert not overlap(one["gridPos"], other["gridPos"]), (one["title"], other["title"])


def overlap(one: dict[str, int], other: dict[str, int]) -> bool:
    return all(one[a] < other[a] + other[b] and other[a] < one[a] + one[b] for a, b in (("x", "w"), ("y", "h")))
