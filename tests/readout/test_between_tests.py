"""Between tests, a flag's page says whether its model works as usual."""

import pytest

from contracts.durations import HOUR
from contracts.times import to_microseconds
from readout.show.web.overview import summarize
from readout.show.web.page import page
from signals.route_baselines import write_baselines
from signals.statistics.usual import Figures, HourSummary, RouteBaseline
from signals.store import Acknowledgement, SignalStore
from sinks.worker_reports import RulesReport, write_report
from tests.support.pipeline.reports import worker_report
from tests.support.readout.releases import MINUTE, Play, at
from tests.support.signals.example import SIGNAL


@pytest.mark.slow
def test_the_page_follows_a_model_from_too_little_history_to_an_accepted_change(tmp_path):
    play = Play(tmp_path, states=[("decision", 0)], rollbackWhen={"gross_harm": {"unusable": True}})
    for number in range(20):
        play.call(1 + number * MINUTE, f"u{number}", "candidate", latencyMs=800, estimatedCost=0.003)
    result = play.read()
    assert "Collecting a baseline for" in page(result)
    assert (summarize(result).health, result.protection.rules) == ("unknown", [])

    usual = {"unusable": Figures(0, 0, 0), "slow": Figures(800, 800, 900)}
    hours = [HourSummary(to_microseconds(at(0)) + number * HOUR, usual) for number in range(24)]
    write_baselines(play.storage, "route", {"candidate": RouteBaseline(hours)})
    result = play.read()
    assert all(text in page(result) for text in ("is working as usual", "The last week", "the limit is 2,400 ms"))
    assert "The last week" not in page(result, compares=True)
    assert (summarize(result).health, result.protection.rules) == ("usual", []), "no worker has reported"

    now = to_microseconds(result.as_of)
    write_report(play.storage, worker_report(now, rules=[RulesReport("route", "window", now, since=now)]))
    assert play.read().protection.rules == ["gross_harm"]

    store, time = SignalStore(play.storage), to_microseconds(at(1))
    warning = SIGNAL.model_copy(
        update={"time": time, "unusual": "slow", "severity": "warning", "summary": "It took 9 s"}
    )
    store.add(warning)
    html = page(play.read())
    assert "is slower than usual" in html
    assert html.count("It took 9 s") == 1

    store.acknowledge(warning, Acknowledgement(time=time + 1, why="Longer answers", by="ada"))
    store.all()
    assert store.accepted_changes("route") == [(warning, time + 1)]
    result = play.read()
    assert (summarize(result).health, [*result.model_health.usual]) == ("usual", ["unusable"])
