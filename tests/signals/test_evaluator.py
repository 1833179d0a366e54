"""The same events give the same signals, also when workers die and others take over."""

import random
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from contracts.flags import Contract
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.recent import RecentEvents, _SharedSample
from signals.evaluation.windows import WindowEvaluator
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from signals.store import SignalStore
from tests.support.signals import outages
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.rules import HARM, RULES, harmful
from tests.support.signals.traffic import MINUTE, START, contract_with, events, published_late, traffic

END = START + 46 * MINUTE
CONTRACT = contract_with("\n".join(line for line in RULES.splitlines() if "cost" not in line))
DETECTORS = detectors_of(CONTRACT)
[FALLBACKS] = [detector for detector in DETECTORS if detector.kind == "fallbacks"]
EVENTS = traffic(minutes=46, units_a_minute=140, fallbacks=harmful(0.3, 0.03), latency=harmful(3, 1))


@pytest.fixture(scope="module")
def calm() -> list[Signal]:
    """Return the signals of workers that never die."""
    return signals_of(seed=None)


def signals_of(
    seed: int | None,
    events: pa.Table = EVENTS,
    end: int = END,
    contract: Contract = CONTRACT,
) -> list[Signal]:
    """Return the signals of workers that die at random; their partitions then wait for the next worker."""
    lake, rng = Lake(events, flag_key=CONTRACT.flag_key), random.Random(seed)  # noqa: S311
    now = START

    def taken_over() -> WindowEvaluator:
        signals = SignalStore(lake.storage)
        return WindowEvaluator(
            lake.storage,
            signals,
            topics=lambda: lake.topics(now),
            clock=lambda: now,
            out_of_orderness=0,
        )

    evaluator = taken_over()
    comparisons = ComparisonEvaluator(lake.storage, SignalStore(lake.storage))
    while now < end:
        now += 2 * MINUTE
        for number in range(PARTITIONS):
            if seed is None or rng.random() < 0.5 or now >= end:  # else its owner has died
                lake.checkpoint(number, now)
        if seed is not None and rng.random() < 0.5:
            evaluator = taken_over()
        if seed is None or rng.random() < 0.5 or now >= end:
            [*evaluator.evaluate([contract])]
            [*comparisons.evaluate([contract], evaluator.read_through or 0)]
    return SignalStore(lake.storage).all()


def test_harm_is_raised_once_with_its_evidence(calm: list[Signal]) -> None:
    assert [(signal.rule, signal.variation) for signal in calm] == [
        ("fallback_guardrail", "candidate"),
        ("latency_guardrail", "candidate"),
    ]
    first = calm[0]
    assert first.time - START - HARM * MINUTE < 5 * MINUTE
    ranges = [each for each in first.evidence.offsets if each.topic == "exposures"]
    assert [each.partition for each in ranges] == [*range(PARTITIONS)]
    assert sum(each.last - each.first + 1 for each in ranges) >= first.evidence.numbers["units"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_worker_crashes_do_not_change_the_signals(seed: int, calm: list[Signal]) -> None:
    assert signals_of(seed) == calm


@pytest.mark.nightly
@pytest.mark.slow
def test_a_signal_stays_open_while_outcomes_are_published_late() -> None:
    events = traffic(minutes=70, latency=harmful(3, 1))
    [signal] = signals_of(None, published_late(events, 12), START + 70 * MINUTE)
    assert (signal.rule, signal.variation, signal.ended) == ("latency_guardrail", "candidate", None)
    assert signal.time < START + (HARM + 5) * MINUTE


def test_harm_to_a_segment_is_raised_once_at_a_full_hour() -> None:
    """None of the candidate's units was resolved on the day before, and all of control's."""
    contract = contract_with("harm: {attribute: plan, segments: [enterprise], metric: resolved, worseBy: 0.05}")
    contract = replace(contract, states=())
    units = {
        "event_time": START - 600 * MINUTE + np.arange(2_000) * MINUTE // 4,
        "event": "support_conversation_outcome",
        "unit_id": [*map(str, range(2_000))],
        "variation": ["candidate", "control"] * 1_000,
    }
    exposures = events(kind="exposure", attributes={"plan": "enterprise"}, **units)
    field = contract.metric("resolved").field
    outcomes = events(kind="outcome", values=[{field: 0}, {field: 1}] * 1_000, **units)
    [signal] = signals_of(None, pa.concat_tables([exposures, outcomes]), contract=contract)
    assert (signal.time, signal.variation, signal.segment) == (START, "candidate", "plan=enterprise")


def test_a_sample_of_units_is_kept_if_not_all_events_fit() -> None:
    lake = Lake(EVENTS, flag_key=CONTRACT.flag_key)
    for number in range(PARTITIONS):
        lake.checkpoint(number, END)
    shares = []
    for most in (10**6, 5_000):
        recent = RecentEvents(lake.storage, most)
        seen = recent.read([*lake.manifests()], DETECTORS, START)[FALLBACKS]
        one_in = recent.one_in(FALLBACKS)
        found = {each.variation: each for each in FALLBACKS.watch(seen, TimeRange(START, END, one_in=one_in))}
        numbers = found["candidate"].describe(-1)
        shares.append((one_in, numbers["units"], numbers["share"]))
    (all_, units, share), (some, scaled, estimate) = shares
    assert (all_, some) == ([1, 1, 1], [4, 4, 1])
    assert scaled == pytest.approx(units, rel=0.15)
    assert estimate == pytest.approx(share, abs=0.05)


@pytest.mark.parametrize("partitioner", ["murmur2", "other"])
def test_a_clustered_sample_skips_files_and_has_the_same_units_with_any_partitioner(partitioner, monkeypatch):
    if partitioner == "other":
        monkeypatch.setattr(
            "tests.support.signals.lakes.murmur2_partition", lambda units, count: np.arange(len(units)) % count
        )
    lake = Lake(EVENTS, flag_key=CONTRACT.flag_key)
    for number in range(PARTITIONS):
        lake.checkpoint(number, END)
    monkeypatch.setattr("signals.evaluation.new_events._BATCH_ROWS", 1)
    select, files = _SharedSample.select, []
    monkeypatch.setattr(_SharedSample, "select", lambda *arguments: files.append(1) or select(*arguments))

    recent = RecentEvents(lake.storage, 2_000, is_clustered=True)
    kept = recent.read([*lake.manifests()], [FALLBACKS], START)[FALLBACKS]
    assert len(files) == (1 if partitioner == "murmur2" else PARTITIONS)

    everything = RecentEvents(lake.storage).read([*lake.manifests()], [FALLBACKS], START)[FALLBACKS]
    one_in = recent.one_in(FALLBACKS)[0]
    assert len(kept) * one_in == pytest.approx(len(everything), rel=0.15)
    assert len(kept) == np.isin(everything.unit, kept.unit).sum()  # all events of each sampled unit
    assert set(kept.unit % PARTITIONS) == {0}


@pytest.mark.slow_variations
@pytest.mark.parametrize("detector", DETECTORS, ids=lambda detector: detector.key)
def test_sampling_while_reading_keeps_the_same_events(detector, monkeypatch: pytest.MonkeyPatch) -> None:
    lake = Lake(EVENTS, flag_key=CONTRACT.flag_key)
    for number in range(PARTITIONS):
        lake.checkpoint(number, END)
    monkeypatch.setattr("signals.evaluation.new_events._BATCH_ROWS", 1)
    observe = type(detector).observe

    def read():
        counts = []
        monkeypatch.setattr(
            type(detector), "observe", lambda self, rows: counts.append(len(rows)) or observe(self, rows)
        )
        kept = RecentEvents(lake.storage, 500).read([*lake.manifests()], [detector], START)[detector]
        return sum(counts), sorted(zip(kept.time.tolist(), kept.unit.tolist(), strict=True))

    observed_few, kept = read()
    is_sampled_early = detector.keeps_unit_ids
    monkeypatch.setattr(type(detector), "keeps_unit_ids", False)
    observed_all, expected = read()
    assert kept == expected
    assert (observed_few < observed_all) == is_sampled_early


def test_events_that_a_close_moves_to_another_segment_count_once() -> None:
    lake = Lake(EVENTS, flag_key=CONTRACT.flag_key)
    recent, counts = RecentEvents(lake.storage), []
    for now in (START + 20 * MINUTE, START + 40 * MINUTE):
        lake.checkpoint(0, now)
        counts.append(len(recent.read(lake.manifests(), DETECTORS, START)[FALLBACKS]))
        lake.merge(0, now)
    assert counts[0] < counts[1] == len(recent.read(lake.manifests(), DETECTORS, START)[FALLBACKS])
    assert counts[1] == len(RecentEvents(lake.storage).read(lake.manifests(), DETECTORS, START)[FALLBACKS])


def test_a_backfill_of_empty_topics_reports_no_rule_evaluation_progress() -> None:
    lake = Lake(EVENTS, flag_key=CONTRACT.flag_key)
    evaluator = WindowEvaluator(
        lake.storage,
        SignalStore(lake.storage),
        topics=lambda: lake.topics(START - MINUTE),
        clock=lambda: START,
        out_of_orderness=MINUTE,
        is_backfill=True,
    )
    assert [*evaluator.evaluate([CONTRACT])] == []
    assert (evaluator.read_through, evaluator.evaluated) == (None, {})


def test_missing_telemetry_names_a_relay_that_is_behind() -> None:
    contract = contract_with("telemetry_missing: {for: 10m}")
    lake, now = Lake(traffic(minutes=40, units_a_minute=20), flag_key=contract.flag_key), START + 55 * MINUTE
    for number in range(PARTITIONS):
        lake.checkpoint(number, now)
    evaluator = WindowEvaluator(
        lake.storage,
        SignalStore(lake.storage),
        topics=lambda: lake.topics(now),
        clock=lambda: now,
        out_of_orderness=0,
        relay_backlog=lambda: 1_200,
    )
    [signal] = evaluator.evaluate([contract])
    assert signal.evidence.numbers["relay_unread"] == 1_200
    assert signal.summary.endswith("; the relay is behind by 1,200 records, see: evidence status")


def test_a_lagging_partition_delays_the_signal_of_a_suspected_outage_only_briefly():
    lake = Lake(outages.requests(1))
    window = START + (outages.ONSET + 40) * outages.SECOND
    now = window + 5 * outages.SECOND
    for number in range(PARTITIONS):
        lake.checkpoint(number, now if number else now - MINUTE)
    evaluator = WindowEvaluator(
        lake.storage, SignalStore(lake.storage), topics=lambda: lake.topics(now), clock=lambda: now, out_of_orderness=0
    )
    assert [*evaluator.evaluate([outages.CONTRACT], window)] == []

    now += 5 * outages.SECOND
    [signal] = evaluator.evaluate([outages.CONTRACT], window)
    assert (signal.time, signal.variation) == (window, "candidate")

    lake.checkpoint(0, now)
    assert [*evaluator.evaluate([outages.CONTRACT])] == []


class Worker:
    """An evaluator with its clock and its lake. Times are seconds after the onset of `outages.requests`."""

    def __init__(self, exposures):
        self.lake = Lake(exposures)
        self.restart()

    def restart(self):
        self.evaluator = WindowEvaluator(
            self.lake.storage,
            SignalStore(self.lake.storage),
            topics=lambda: self.lake.topics(self.now),
            clock=lambda: self.now,
            out_of_orderness=0,
        )

    def watch_newest(self, second, read_until=None):
        self.now = START + (outages.ONSET + second) * outages.SECOND
        for number in range(PARTITIONS):
            self.lake.checkpoint(number, START + (outages.ONSET + (read_until or second)) * outages.SECOND)
        return [*self.evaluator.watch_newest([outages.CONTRACT])]

    def evaluate(self, second, read_until=None):
        return [*self.watch_newest(second, read_until), *self.evaluator.evaluate_windows([outages.CONTRACT])]


def test_harm_in_a_backlog_is_judged_once_the_backlog_is_read():
    worker = Worker(outages.requests(1, lasts=120))
    assert worker.evaluate(600, read_until=100) == []
    [signal] = worker.evaluate(620)
    assert signal.ended is not None


@pytest.mark.parametrize(("lag", "fires"), [(170, True), (190, False)])
def test_a_worker_that_is_three_minutes_behind_is_reading_a_backlog(lag, fires):
    assert bool(Worker(outages.requests(1)).evaluate(100 + lag, read_until=100)) == fires


def test_a_worker_that_stays_behind_evaluates_its_rules_after_five_minutes():
    worker = Worker(outages.requests(1))
    signals = [worker.evaluate(600 + waited, read_until=100 + waited) for waited in (0, 290, 300)]
    assert [*map(len, signals)] == [0, 0, 1]


def test_a_new_worker_finds_an_outage_without_reading_older_events():
    worker = Worker(outages.requests(1))
    for second in (-500, -320):
        worker.watch_newest(second)
    worker.restart()
    worker.lake.storage.delete(*(manifest.segments[0].name for manifest in worker.lake.manifests()))
    [signal] = worker.watch_newest(45)
    assert (signal.variation, signal.time - signal.evidence.since) == ("candidate", 6 * MINUTE)


def test_the_newest_minutes_are_judged_again_only_when_the_lake_has_advanced(monkeypatch):
    worker, reads = Worker(outages.requests(0)), []
    read = RecentEvents.read
    monkeypatch.setattr(RecentEvents, "read", lambda *arguments: reads.append(arguments[-1]) or read(*arguments))
    for second, read_until in (25, 25), (45, 25), (65, 65):
        worker.watch_newest(second, read_until)
    assert len(reads) == len(set(reads)) == 2


def test_a_blip_is_no_outage_in_the_newest_minutes_either():
    assert Worker(outages.requests(1, lasts=20)).watch_newest(25) == []


def test_a_busy_control_is_sampled_and_its_canary_is_not():
    exposures = outages.requests(0)
    is_canary = np.arange(len(exposures)) % 50 == 0
    lake = Lake(exposures.filter(is_canary | (np.array(exposures["variation"]) == "control")))
    for number in range(PARTITIONS):
        lake.checkpoint(number, END + 10 * MINUTE)
    [detector] = detectors_of(outages.CONTRACT)
    recent = RecentEvents(lake.storage, 3_000)
    seen = recent.read(lake.manifests(), [detector], START)[detector]
    assert (recent.one_in(detector), np.count_nonzero(seen.variation == 0)) == ([1, 8, 1], is_canary.sum())
