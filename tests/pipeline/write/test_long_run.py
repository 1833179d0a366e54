"""The state of a partition does not grow with its age."""

from pathlib import Path

import pytest

from contracts.durations import MINUTE
from sinks.committing.archives import MAX_INLINE_ENTRIES
from tests.support.kafka.memory_cluster import World
from tests.support.pipeline.lab import exposure, outcome

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def test_manifests_and_open_state_stay_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MAX_INLINE_ENTRIES, "files", 20)
    monkeypatch.setitem(MAX_INLINE_ENTRIES, "closes", 20)
    world = World(tmp_path, 1)
    writer = world.writer(0)

    manifest_bytes = []
    state_files = []
    for hour in range(0, 360, 3):
        world.publish(exposure(f"u{hour}", hour), outcome(f"u{hour}", hour))
        world.now += 5 * MINUTE
        world.step(writer)
        manifest_bytes.append(len(writer.base.to_bytes()))
        state_files.append(len(world.storage.list("segments")))

    for sizes in (manifest_bytes, state_files):
        assert max(sizes[80:]) <= 1.1 * max(sizes[:80])
