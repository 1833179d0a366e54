"""A worker checkpoints early only while it suspects an outage that has no signal."""

from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.error_rates.canaries.play import starter_detectors
from benchmarks.error_rates.canaries.traffic import ZERO, Requests, Service
from pipeline.guard.outage_watch import OutageWatch
from pipeline.write.partition_buffer import PartitionBuffer
from signals.evaluation.suspicion import RequestSample
from signals.signal import SignalScope
from sinks.formats.segments import with_unit_hashes
from tests.support.signals.outages import CONTRACT, ONSET, SECOND, arrived, requests
from tests.support.signals.rules import signals_of
from tests.support.signals.traffic import START
from unit_metrics.kernel.requests import Ending


def early_checkpoints(exposures, signals=()):
    """Return the seconds after the onset in which a checkpoint became urgent."""
    expedited, seconds = [], []
    watch = OutageWatch(lambda: signals, lambda _window, flags: expedited.extend(flags))
    watch.sample.set_contracts([CONTRACT])
    read_until = 0
    for second in range(70):
        now = START + (ONSET + second) * SECOND
        if len(new := arrived(exposures, read_until, now)):
            watch.sample.add("exposure", *with_unit_hashes(new).to_batches())
        read_until = now

        partition = SimpleNamespace(unsaved=PartitionBuffer(since=now), decode=lambda: None)
        watch.check([partition], now)
        if partition.unsaved.is_urgent:
            seconds.append(second)
    assert expedited == [CONTRACT.flag_key] * len(seconds)
    return seconds


def test_healthy_traffic_causes_no_early_checkpoint():
    assert early_checkpoints(requests(0, usual=0.04)) == []


@pytest.mark.parametrize(("hang", "seconds"), [(0, [25, 45, 65]), (30, [45, 65])])
def test_an_outage_causes_one_checkpoint_per_window(hang, seconds):
    assert early_checkpoints(requests(1, hang=hang, per_second=4, usual=0)) == seconds


def test_closes_make_way_for_a_lasting_suspicion_in_two_minutes_of_ten():
    suspects = [SignalScope(CONTRACT.flag_key, "rule", "candidate", None)]
    sample = SimpleNamespace(has_rules=True, find_suspects=lambda *_: suspects)
    watch = OutageWatch(list, lambda *_: None, sample)
    minutes = []
    for minute in range(13):
        watch.check([], START + minute * 60 * SECOND)
        minutes += [minute] * watch.has_priority
        if minute == 10:
            suspects.clear()
    assert minutes == [0, 1, 10]


def test_an_open_signal_ends_the_early_checkpoints():
    exposures = requests(1)
    assert early_checkpoints(exposures, signals_of(CONTRACT, exposures, minutes=20)) == []


def test_early_checkpoints_resume_when_the_target_of_a_shared_outage_recovers():
    exposures = requests(1)
    [signal] = signals_of(CONTRACT, exposures, minutes=20)
    assert early_checkpoints(exposures, [signal.with_evidence(numbers={"target_is_healthier": 0})]) == [5, 25, 45, 65]


@pytest.mark.parametrize(("ending", "suspects"), [(Ending.USABLE, []), (Ending.REFUSED, ["candidate"])])
def test_refusals_raise_a_suspicion_among_many_requests(ending, suspects):
    rng = np.random.default_rng(1)
    traffic = Requests.draw(Service(500, 0.01), rng.uniform(-20, 20, 10_000), np.arange(10_000), rng)
    traffic = traffic.changed(traffic.is_candidate & traffic.during(0), ending=ending)
    sample = RequestSample()
    sample.set_contracts([starter_detectors()[0].contract])
    for kind, table in zip(("exposure", "outcome"), traffic.at(traffic.end < 20).events(), strict=False):
        keys = pa.repeat("answer", len(table))
        sample.add(kind, *table.drop_columns("flag_key").append_column("flag_key", keys).to_batches())
    assert [scope.variation for scope in sample.find_suspects(ZERO + 20 * SECOND, [])] == suspects


def test_a_flag_whose_first_events_are_no_calls_hides_no_outage():
    """For example, a worker's first event of a flag is a rating, or the exposure of an unknown variation."""
    exposures = with_unit_hashes(arrived(requests(1, per_second=4, usual=0), 0, START + (ONSET + 40) * SECOND))
    column = exposures.column_names.index("variation")
    unknown = exposures.slice(0, 1).set_column(column, "variation", pa.array(["unknown"], exposures[column].type))
    sample = RequestSample()
    sample.set_contracts([CONTRACT])

    sample.add("exposure", *unknown.to_batches())
    assert sample.find_suspects(START + ONSET * SECOND, []) == []

    sample.add("exposure", *exposures.to_batches())
    assert {scope.variation for scope in sample.find_suspects(START + (ONSET + 40) * SECOND, [])} == {"candidate"}
