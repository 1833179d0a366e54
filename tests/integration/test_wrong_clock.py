"""Real workers meet a clock that has jumped since the last run, and times that a wrong clock has left in the lake."""

import pytest

from contracts.durations import DAY
from contracts.times import format_time
from runtime.clock import Clock
from sinks.committing.lineage import Lineage
from sinks.confirmed_time import ConfirmedTime, write_confirmed_time
from sinks.storage import open_storage
from tests.support.deployment.deployment import exposure
from tests.support.pipeline.lab import NOON

pytestmark = pytest.mark.nightly


def change_manifest(deployment, **changes):
    [last] = deployment.manifests().values()
    Lineage(open_storage(deployment.settings.lake), 0).commit(last.successor("a1", last.committed_at, (), **changes))


def exposure_of_now(unit):
    return exposure(unit, 0, timestamp=format_time(Clock().now()))


def test_a_jump_deletes_and_closes_nothing_until_an_event_confirms_it(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1)
    deployment.publish([exposure("ada", 12.5)])
    deployment.read_to_end()
    write_confirmed_time(open_storage(deployment.settings.lake), ConfirmedTime(NOON, NOON))
    change_manifest(deployment, idle_from=NOON)

    short = deployment.with_settings(keep_events="30d", keep_facts="30d")
    short.read_to_end()
    assert (deployment.manifests()[0].open_events, deployment.facts()) == (1, [])

    deployment.publish([exposure_of_now("bob")])
    short.read_to_end("--close-windows")
    assert [fact["unit_id"] for fact in deployment.facts()] == ["bob"]


def test_overdue_deletions_name_the_option_that_ends_them(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1)
    deployment.publish([exposure("ada", 0)])
    deployment.read_to_end("--close-windows")
    write_confirmed_time(open_storage(deployment.settings.lake), ConfirmedTime(NOON, NOON))

    short = deployment.with_settings(keep_events="30d", keep_facts="30d")
    assert "Deletions are overdue" in short.evidence("worker", "--stop-at-end").stderr
    assert "--trust-clock" in deployment.evidence("status").stdout
    assert len(deployment.facts()) == 1

    assert "overdue" not in short.evidence("worker", "--stop-at-end", "--trust-clock").stderr
    assert "--trust-clock" not in deployment.evidence("status").stdout
    assert deployment.facts() == []


def test_the_next_event_takes_back_a_watermark_and_a_cutoff_in_the_future(apache, deploy):
    deployment = deploy(apache.bootstrap, partitions=1)
    deployment.publish([exposure("ada", 0)])
    deployment.read_to_end("--close-windows")
    future = Clock().now() + 300 * DAY
    horizon = deployment.manifests()[0].horizons["route"]
    horizons = {"route": horizon.model_copy(update={"decided_through": future, "events_since": future})}
    change_manifest(deployment, watermark=future, closed_through=future, horizons=horizons)
    assert "in the future" in deployment.evidence("status").stdout

    deployment.publish([exposure_of_now("bob")])
    deployment.read_to_end("--close-windows")
    assert [fact["unit_id"] for fact in deployment.facts()] == ["ada", "bob"]
    assert deployment.manifests()[0].closed_through < Clock().now()
