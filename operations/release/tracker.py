"""Keeps the release plans of a lake and their steps in memory, so that no rollback must wait for them."""

import logging
import threading
from collections.abc import Callable, Mapping
from typing import Final

from contracts.errors import EvidenceError
from contracts.planned_flags import PlannedFlag
from pipeline.flags_in_use import read_released
from sinks.committing.contract_store import ContractStore
from sinks.storage import Storage

log = logging.getLogger(__name__)

_PAUSE_S: Final = 2
_IDLE_PAUSE_S: Final = 10  # while no flag has a plan


class ReleaseTracker:
    """The flags that have a release plan, as last read. Several threads may use it."""

    def __init__(self, storage: Storage) -> None:
        self._contracts = ContractStore(storage)
        self._flags: Mapping[str, PlannedFlag] = {}
        self.steps = self._contracts.steps

    def run(self, _clock: Callable[[], int], stop: threading.Event) -> None:
        """Follow the lake until stopped."""
        problem = None
        pause = 0
        while not stop.wait(pause):
            try:
                self.refresh()
                problem = None
            except (EvidenceError, OSError) as error:
                if self._flags and str(error) != problem:
                    log.warning("approvals and stops are not noticed for now: %s", error)
                problem = str(error)
            pause = _PAUSE_S if self._flags else _IDLE_PAUSE_S

    def refresh(self) -> None:
        """Read new plans and steps. Raises StorageUnavailable or DamagedFile."""
        self._flags = read_released(self._contracts).planned

    def flag(self, flag_key: str) -> PlannedFlag | None:
        """Return a flag with all known steps, including those that this process has just added."""
        flag = self._flags.get(flag_key)
        return PlannedFlag(flag.file, self.steps.known(flag_key)) if flag else None

    def flags(self) -> list[PlannedFlag]:
        """Return all flags that have a release plan, with their known steps."""
        return [*filter(None, map(self.flag, self._flags))]
