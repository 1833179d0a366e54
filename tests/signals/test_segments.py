"""Finds harm to a segment that the average hides."""

from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

from contracts.flags import Contract, load_contract
from signals.backtest import read_history
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.rules.segment_harm import LOOK_INTERVAL
from signals.signal import Signal, SignalScope
from signals.unit_values.observations import EXPOSED, EventArrays, concatenate
from tests.support.readout.lakes import BEGIN, FLAG, Unit, experiment, written

pytestmark = pytest.mark.nightly

RULES = """\
  rollbackWhen:
    harm: {attribute: plan, segments: [enterprise, team], metric: resolved, worseBy: 0.05, minimumUnits: 200}
"""
DAY = 86_400_000_000
START = round(BEGIN.timestamp()) * 1_000_000


def signals(lake: Path, contract: Contract, looks: int) -> list[Signal]:
    """Return the signals of the first days, as they were in the end."""
    [detector] = detectors_of(contract)
    seen = read_history(lake, [detector], contract.version, 0, START + looks * LOOK_INTERVAL).observations[
        detector.name
    ]
    changes = find_signal_changes(detector, seen, TimeRange(START, START + (looks - 1) * LOOK_INTERVAL), {})
    return [*{signal.id: signal for signal in changes}.values()]


def harmed(until: int = 10**9) -> list[Unit]:
    """Return units of which a third more of the enterprise candidates before a minute are not resolved."""
    return [
        replace(unit, resolved=unit.resolved and number % 3 > 0)
        if (unit.plan, unit.variation) == ("enterprise", "candidate") and unit.minute < until
        else unit
        for number, unit in enumerate(experiment(6_000))
    ]


@pytest.mark.slow
def test_a_harmed_segment_raises_one_signal(tmp_path: Path) -> None:
    lake, contract = written(tmp_path, harmed(), FLAG + RULES), load_contract(FLAG + RULES, "answers.yaml")
    [signal] = signals(lake, contract, 10 * 24)
    assert (signal.segment, signal.variation, signal.ended) == ("plan=enterprise", "candidate", None)
    assert signal.time < START + 5 * DAY
    assert signal.summary.startswith("resolved of candidate in plan=enterprise is 0.4")


@pytest.mark.slow
def test_a_metric_is_compared_before_its_window_has_ended(tmp_path: Path) -> None:
    flag = (FLAG + RULES).replace("window: 1h", "window: 30d")
    lake, contract = written(tmp_path, harmed(), flag), load_contract(flag, "answers.yaml")
    assert [signal.segment for signal in signals(lake, contract, 10 * 24)] == ["plan=enterprise"]


def harmed_for_a_day() -> EventArrays:
    """Return two weeks with 40 units an hour. After ten days, 10 % of the candidates are resolved in place of 65 %."""
    count, rng = 14 * 24 * 40, np.random.default_rng(1)
    time = START + np.arange(count) * LOOK_INTERVAL // 40
    variation = np.arange(count) % 2  # the candidate, then control
    is_harmed = (time >= START + 10 * DAY) & (time < START + 11 * DAY) & (variation == 0)
    resolved = (rng.random(count) < np.where(is_harmed, 0.1, 0.65)) * 1.0
    return concatenate(
        [EventArrays(time, np.arange(count), variation, value) for value in (resolved + EXPOSED, resolved)]
    )


def test_older_units_hide_neither_new_harm_nor_its_end() -> None:
    [detector] = detectors_of(load_contract(FLAG + RULES, "answers.yaml"))
    [signal] = find_signal_changes(detector, harmed_for_a_day(), TimeRange(START, START + 14 * DAY), {})
    assert 10 * DAY < signal.time - START < 10.5 * DAY
    assert signal.ended is not None
    assert 11 * DAY < signal.ended - START < 14 * DAY


@pytest.mark.slow
def test_stepwise_evaluation_raises_and_ends_a_signal_once() -> None:
    [detector], units = detectors_of(load_contract(FLAG + RULES, "answers.yaml")), harmed_for_a_day()
    known: dict[SignalScope, Signal] = {}
    changes = []
    for look in START + np.arange(10 * 24, 14 * 24) * LOOK_INTERVAL:
        for signal in islice(find_signal_changes(detector, units, TimeRange(look - LOOK_INTERVAL, look), known), 3):
            known[signal.scope] = signal
            changes.append(signal.ended is None)
    assert changes == [True, False]
