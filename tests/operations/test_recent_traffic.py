"""The status reads a bounded sample of a large flag."""

import pytest

from contracts.durations import HOUR, MINUTE
from operations.recent_traffic import RecentTraffic
from signals.incidents import incidents_of
from sinks.committing.archives import MAX_INLINE_ENTRIES
from sinks.committing.lineage import newest_manifests
from tests.support.pipeline.lab import NOON, Lab, exposure
from tests.support.signals.example import SIGNAL

NOW = NOON + HOUR


def requests_of(traffic, variation):
    [incident] = incidents_of([SIGNAL.model_copy(update={"time": NOON, "variation": variation})])
    sample = traffic.of_incident(incident, NOW, {})
    return len(sample.start) * sample.scale


@pytest.mark.parametrize(("max_rows", "files", "sees_canary"), [(130, 13, True), (129, 3, False)])
def test_the_sample_shrinks_to_its_limit(monkeypatch, max_rows, files, sees_canary):
    """Every five minutes for two hours, a checkpoint has ten exposures. The canary ended half an hour ago."""
    monkeypatch.setattr("operations.recent_traffic.MAX_SAMPLE_ROWS", max_rows)
    lab = Lab()
    writer = lab.writer()
    for step in range(24):
        variation = "candidate" if step < 18 else "control"
        first = len(lab.logs["exposures"])
        lab.record_times |= {("exposures", first + number): NOW - (23 - step) * 5 * MINUTE for number in range(10)}
        lab.publish("exposures", *(exposure(f"u{number}", 11 + (step + 1) / 12, variation) for number in range(10)))
        lab.read_all(writer)
        writer.checkpoint()

    traffic = RecentTraffic(lab.storage, newest_manifests(lab.storage), "route", NOW)
    assert bool(requests_of(traffic, "candidate")) == sees_canary
    assert requests_of(traffic, "control")

    read = set()
    lab.storage.on_call = lambda _operation, name: name.startswith("segments/") and read.add(name)
    assert traffic.count("exposures", NOW - 10 * MINUTE, {}) == 20
    assert len(read) == files


def test_some_partitions_stand_for_all(monkeypatch):
    monkeypatch.setattr("operations.recent_traffic.MAX_SAMPLE_ROWS", 25)
    lab = Lab()
    lab.publish("exposures", *(exposure(f"u{number}", 12) for number in range(10)))
    writer = lab.reader()
    writer.checkpoint()

    reads = []
    lab.storage.on_call = lambda _operation, name: name.startswith("segments/") and reads.append(name)
    traffic = RecentTraffic(lab.storage, [writer.base] * 48, "route", NOON + MINUTE)
    assert (traffic.count("exposures", NOON - MINUTE, {}), len(reads)) == (480, 2)
    assert requests_of(traffic, "control") + requests_of(traffic, "candidate") == 480


@pytest.mark.parametrize("closes", ["nothing", "everything"])
def test_a_batch_counts_by_its_offsets_whatever_its_event_times(monkeypatch, closes):
    """Ten events came before the batch, which has two events for each of yesterday's hours."""
    monkeypatch.setattr("operations.recent_traffic.MAX_SAMPLE_ROWS", 20)
    lab = Lab()
    writer = lab.writer()
    for count, published_at in ((10, NOW - HOUR), (48, NOW)):
        first = len(lab.logs["exposures"])
        lab.record_times |= {("exposures", first + number): published_at for number in range(count)}
        lab.publish("exposures", *(exposure(f"u{first + number}", number / 2 - 24) for number in range(count)))
        lab.read_all(writer)
        writer.checkpoint(closes)

    traffic = RecentTraffic(lab.storage, newest_manifests(lab.storage), "route", NOW)
    assert traffic.count("exposures", NOW - 10 * MINUTE, {0: 10}) == 48


@pytest.mark.parametrize(("recent_offset", "count", "reads_archive"), [(50, 10, False), (10, 50, True)])
def test_archived_closes_are_read_only_if_a_batch_began_before_them(monkeypatch, recent_offset, count, reads_archive):
    """Each of six closes has ten events. The first four closes are in an archive."""
    monkeypatch.setattr("operations.recent_traffic.MAX_SAMPLE_ROWS", 20)
    monkeypatch.setitem(MAX_INLINE_ENTRIES, "closes", 3)
    lab = Lab()
    writer = lab.writer()
    for step in range(6):
        lab.publish("exposures", *(exposure(f"u{step}-{number}", step - 24) for number in range(10)))
        lab.read_all(writer)
        writer.checkpoint("everything")

    read = []
    lab.storage.on_call = lambda _operation, name: read.append(name)
    traffic = RecentTraffic(lab.storage, [writer.base], "route", NOW)
    assert traffic.count("exposures", NOW - 10 * MINUTE, {0: recent_offset}) == count
    assert any(name.endswith(".closes.parquet") for name in read) == reads_archive
