"""Computes the responder's readouts in a child process, so that no readout can delay or prevent a rollback."""

import threading
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

import msgspec

from contracts.errors import EvidenceError
from operations.readouts.isolation.processes import ReadoutProcesses
from operations.readouts.local_flag import local_flag_file
from pipeline.runtime.settings import Settings


class ComputedReadout(NamedTuple):
    """A readout, and its CPU time in µs."""

    readout: Mapping[str, Any] | None
    """The readout as JSON; None if the computation failed."""
    cpu: int


class ResponderReadouts:
    """The readouts for release plans and notifications. Callers take turns, since two would need twice the memory."""

    def __init__(self, settings: Settings, *, is_urgent: bool = False) -> None:
        """Readouts have a low priority, unless they are urgent."""
        self._settings = settings
        self._processes = ReadoutProcesses(1, settings.readout_disk_limit, has_low_priority=not is_urgent)
        self._turn = threading.Lock()

    def compute(self, flag_key: str) -> ComputedReadout:
        """Return the readout of a flag. A failure is logged once."""
        with self._turn:
            cpu_before = self._processes.cpu_s
            try:
                readout = msgspec.json.decode(
                    self._processes.run(flag_key, partial(_readout_json, self._settings, flag_key))
                )
            except EvidenceError:
                readout = None
            return ComputedReadout(readout, round((self._processes.cpu_s - cpu_before) * 1_000_000))

    def stop(self) -> None:
        """End the readout that is running, and start no other."""
        self._processes.stop()


def _readout_json(settings: Settings, flag_key: str) -> bytes:
    """Return the JSON of a flag's readout. Like `evidence readout`, it uses a newer flag file on this machine."""
    from readout.decide.readout import readout  # noqa: PLC0415 - only the child process needs DuckDB
    from readout.observe.lake import observe  # noqa: PLC0415
    from unit_metrics.tasks.choice import engine_for  # noqa: PLC0415

    newer = local_flag_file(settings.flags, settings.lake, flag_key).newer
    engine = engine_for(settings.dask_scheduler)
    observed = observe(settings.lake, flag_key, datetime.now(UTC), newer=newer, open_engine=engine)
    return msgspec.json.encode(readout(observed))
