"""A worker checkpoints early only while it suspects an outage that has no signal."""

from types import SimpleNamespace

import pytest

from pipeline.outage_watch import OutageWatch
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.formats.segments import with_unit_hashes
from tests.support.signals.outages import CONTRACT, ONSET, SECOND, arrived, requests
from tests.support.signals.rules import signals_of
from tests.support.signals.traffic import START


def early_checkpoints(exposures, signals=()):
    """Return the seconds after the onset in which a checkpoint became urgent."""
    expedited, seconds = [], []
    watch = OutageWatch(lambda: signals, lambda _window, flags: expedited.extend(flags))
    watch.sample.set_contracts([CONTRACT])
    read_until = 0
    for second in range(70):
        now = START + (ONSET + second) * SECOND
        if len(new := arrived(exposures, read_until, now)):
            watch.sample.add(*with_unit_hashes(new).to_batches())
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


def test_an_open_signal_ends_the_early_checkpoints():
    exposures = requests(1)
    assert early_checkpoints(exposures, signals_of(CONTRACT, exposures, minutes=20)) == []
