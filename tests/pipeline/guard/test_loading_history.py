"""A starting worker guards small flags first, and loads the history of large flags in steps."""

import logging

import pytest

from contracts.durations import DAY, SECOND
from contracts.flags import load_contract
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.recent import RecentEvents
from signals.evaluation.windows import WindowEvaluator
from signals.rules.kinds import detectors_of
from signals.store import SignalStore
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.rules import FALLBACKS, during
from tests.support.signals.traffic import MINUTE, START, contract_with, traffic

LARGE = contract_with(f"{FALLBACKS}\nquality: {{metric: resolved, worseBy: 0.05}}")
SMALL = load_contract(LARGE.text.replace(LARGE.flag_key, "small"), "small.yaml")
NOW = START + 40 * MINUTE


@pytest.fixture(autouse=True)
def _one_partition_per_step(monkeypatch):
    for module in ("recent", "windows"):
        monkeypatch.setattr(f"signals.evaluation.{module}.HISTORY_STEP_ROWS", 1)


def lake_until(now, **faults):
    lake = Lake(traffic(minutes=45, **faults), flag_key=LARGE.flag_key)
    advance(lake, now)
    return lake


def advance(lake, now):
    for partition in range(PARTITIONS):
        lake.checkpoint(partition, now)


def new_worker(lake):
    return WindowEvaluator(
        lake.storage, SignalStore(lake.storage), topics=lambda: lake.topics(NOW), clock=lambda: NOW, out_of_orderness=0
    )


def step(worker):
    return [*worker.watch_newest([LARGE, SMALL]), *worker.evaluate_windows([LARGE, SMALL])]


def test_a_small_flag_is_evaluated_while_a_large_flag_loads(caplog):
    caplog.set_level(logging.INFO)
    worker = new_worker(lake_until(NOW))
    for _ in range(PARTITIONS - 1):
        assert step(worker) == []
        assert (worker.evaluated, worker.loading) == ({"small": NOW - 20 * SECOND}, {LARGE.flag_key: NOW - 20 * SECOND})

    assert step(worker) == []
    assert ({*worker.evaluated}, worker.loading) == ({"small", LARGE.flag_key}, {})
    assert [caplog.text.count(text) for text in ("are loading", "have loaded")] == [1, 1]


def test_earlier_harm_is_found_after_loading_even_across_a_restart():
    expected = [*new_worker(lake_until(NOW, fallbacks=during((10, 20)))).evaluate([LARGE, SMALL])]
    assert expected

    lake = lake_until(NOW, fallbacks=during((10, 20)))
    assert step(new_worker(lake)) == []
    restarted = new_worker(lake)
    assert [step(restarted) for _ in range(PARTITIONS)] == [[], [], expected]


def test_harm_is_found_after_the_clock_was_a_year_ahead():
    lake = lake_until(NOW, fallbacks=during((30, 40)))
    signals = SignalStore(lake.storage)
    signals.mark_evaluated(NOW + 365 * DAY)
    assert [*new_worker(lake).evaluate([LARGE, SMALL])]
    assert signals.evaluated_through() <= NOW


def test_an_outage_is_signalled_while_its_flag_loads():
    worker = new_worker(lake_until(NOW, fallbacks=during((38, 45), share=1)))
    assert [signal.variation for signal in step(worker)] == ["candidate"]
    assert worker.loading


def test_loading_in_steps_misses_no_event_that_comes_meanwhile():
    lake = lake_until(NOW)
    rules = [*detectors_of(LARGE), *detectors_of(SMALL)]
    in_steps = RecentEvents(lake.storage)
    for minutes in range(1, PARTITIONS + 2):
        advance(lake, NOW + minutes * MINUTE)
        events = in_steps.read(lake.manifests(), rules, NOW, history_rows=1)

    for rule, expected in RecentEvents(lake.storage).read(lake.manifests(), rules, NOW).items():
        assert sorted(events[rule].time) == sorted(expected.time)
    assert len(events[rules[0]])


def test_a_new_small_flag_overtakes_a_flag_that_is_loading():
    lake = lake_until(NOW)
    large, small = [*detectors_of(LARGE)], [*detectors_of(SMALL)]
    recent = RecentEvents(lake.storage)
    assert not recent.read(lake.manifests(), large, NOW, history_rows=1)
    assert [*recent.read(lake.manifests(), large + small, NOW, history_rows=1)] == small
    assert [*recent.read(lake.manifests(), large + small, NOW, history_rows=1)] == large + small


def test_comparisons_report_that_they_load():
    lake = lake_until(NOW)
    comparisons = ComparisonEvaluator(lake.storage, SignalStore(lake.storage))
    for loading_at in (NOW, NOW, None):
        assert [*comparisons.evaluate([LARGE, SMALL], NOW, history_rows=1)] == []
        assert [row.loading_at for row in comparisons.progress([LARGE, SMALL], NOW)] == [loading_at, None]
