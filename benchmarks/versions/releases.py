"""The simulated releases of `benchmarks.releases`, with the readout of each day.

The owner follows the checkout's readouts. The earlier version then gets a recording of the flag files and events, so
both versions have the same inputs even after they have disagreed.
"""

import json
import multiprocessing
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from benchmarks.releases.release import Morning, play
from benchmarks.releases.rollout import FLAG_KEY
from benchmarks.releases.scenario import draw_scenario, time_of
from benchmarks.releases.services import Event
from benchmarks.releases.worker import LocalWorker
from benchmarks.versions.differences import Results
from benchmarks.versions.installation import Installation
from contracts.flags import Contract

_PLAYER: Final = Path(__file__).with_name("player.py")
_BATCH: Final = 5
"""Releases for each start of the earlier version, whose imports take a second."""


class _RecordingWorker(LocalWorker):
    """Notes its inputs for `player.py`, and when the owner has asked for a readout."""

    def __init__(self, lake: Path) -> None:
        super().__init__(lake)
        self.recording: list[dict[str, Any]] = []

    def use(self, contract: Contract, day: int) -> None:
        self.recording.append({"day": day, "flag_file": contract.text, "name": f"{FLAG_KEY}.yaml"})
        super().use(contract, day)

    def read(self, events: Sequence[Event], day: int) -> None:
        self.recording.append({"day": day, "events": [event._replace(value=event.value.decode()) for event in events]})
        super().read(events, day)

    def note_readout(self, morning: Morning) -> None:
        self.recording.append({"readout_of": FLAG_KEY, "at": time_of(morning.day)})


def compare_releases(earlier: Installation, seeds: range) -> Iterator[Results]:
    """Yield both versions' readouts of each day of these releases. It uses all cores."""
    if not (earlier.sources / "benchmarks" / "releases").exists():
        raise SystemExit("that commit cannot simulate releases, which came with 0.2.0; add --only commands")

    batches = [seeds[start : start + _BATCH] for start in range(0, len(seeds), _BATCH)]
    with multiprocessing.get_context("spawn").Pool() as pool:  # a fork would lose the threads of DuckDB and Arrow
        for results in pool.imap(partial(_compare_batch, earlier), batches):
            yield from results


def _compare_batch(earlier: Installation, seeds: range) -> list[Results]:
    recordings, readouts = [], {}
    for seed in seeds:
        with tempfile.TemporaryDirectory(prefix="release-") as folder:
            worker = _RecordingWorker(Path(folder, "lake"))
            history = play(draw_scenario(seed), worker, on_morning=worker.note_readout)
        recordings.append(worker.recording)
        readouts |= {f"seed {seed}, day {morning.day}": morning.readout for morning in history.mornings}

    output = earlier.run(_PLAYER, msgspec.json.encode(recordings))
    return [
        Results(name, "readout", json.loads(line), json.loads(msgspec.json.encode(readout)))
        for (name, readout), line in zip(readouts.items(), output.splitlines(), strict=True)
    ]
