"""The p95 of requests with one weight per user: `aggregate: each_weighted`."""

import pytest

from benchmarks.error_rates.intervals import REQUEST_KINDS, false_passes, false_verdicts
from contracts.errors import ContractError
from readout.format import metric_label
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row, split


def flag(aggregate="each_weighted", **changes):
    latency = metric("ms", "quantile", aggregate, "decrease", event="call", quantile=0.95, margin="20%")
    return {"metrics": {"solved": SOLVED, "latency": latency | changes}, "guardrailMetrics": ["latency"]}


def visit(play, day, unit, variation, latencies):
    play.call(day, unit, variation)
    for number, latency in enumerate(latencies):
        play.send("outcomes", day + MINUTE, unit, variation, event="call", ms=latency, eventId=f"{unit}-{number}")


@pytest.mark.slow
def test_an_edit_in_a_running_test_shows_the_slow_tail_of_all_users_so_far(tmp_path):
    play = Play(tmp_path, decisionDate="2099-01-01", **flag("mean"))
    for day, unit, variation in play.units(0, 2, 240):
        visit(play, day, unit, variation, [3_000] * 10 if variation == "control" else [1_000] * 9 + [6_000 + day])
    before = row(play.read(), "latency")
    play.edit(**flag())
    after = row(play.read(), "latency")

    assert (metric_label(before), round(before.value), before.verdict) == (
        "Latency, p95 of users' means",
        1_500,
        "better",
    )
    assert (metric_label(after), round(after.value), after.verdict) == ("Latency, p95", 6_001, "worse")
    assert (after.units, after.chosen_later) == (before.units, True)


@pytest.mark.nightly
@pytest.mark.slow
def test_a_bot_counts_once_in_the_readout_and_in_its_query_during_a_ramp(tmp_path):
    play = Play(tmp_path, allocation=None, **flag())
    visit(play, 0, "bot", "candidate", [9_000] * 500)
    for day, unit, variation in [*play.units(0, 1, 300, split(0.1)), *play.units(1, 2, 300)]:
        visit(play, day, unit, variation, play.rng.uniform(1_000, 2_000, play.rng.integers(1, 5)).tolist())
    result = play.read()
    latency = row(result, "latency")

    assert len(result.periods) == 2
    assert latency.value == pytest.approx(1_950, abs=40)
    queried = dict(play.ask(f"SELECT variation, latency FROM ({result.sql})"))  # noqa: S608
    assert queried == pytest.approx({"control": latency.control_value, "candidate": latency.value})


@pytest.mark.parametrize(
    ("changes", "error"),
    [({"kind": "mean", "quantile": None}, "only for kind: quantile; write mean"), ({"missing": 0}, "compares calls")],
)
def test_a_field_that_contradicts_the_aggregate_is_refused(tmp_path, changes, error):
    with pytest.raises(ContractError, match=error):
        Play(tmp_path, **flag(**changes))


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("traffic", ["one request per user", "15 requests per user", "uneven use and slow bots"])
@pytest.mark.parametrize("error_rate", [false_verdicts, false_passes])
def test_repeated_looks_keep_the_error_budget(traffic, error_rate):
    rate = error_rate(REQUEST_KINDS[traffic], 0.5, experiments=80, units=600, looks=3)
    assert rate <= 0.1  # 5% and two standard errors
