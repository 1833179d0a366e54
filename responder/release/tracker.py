"""Keeps the flag files of a lake and their steps in memory, so that no rollback must wait for them."""

from contextlib import suppress

from contracts.flags import Contract, ContractBook
from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from pipeline.flags_in_use import read_released
from sinks.committing.contract_store import ContractStore
from sinks.storage import Storage


class ReleaseTracker:
    """The flags that have a release plan, as last read. Several threads may use it."""

    def __init__(self, storage: Storage) -> None:
        self._contracts = ContractStore(storage)
        self._files: dict[str, Contract] = {}
        self.steps = self._contracts.steps
        self.book = ContractBook()
        """All flag files, as workers use them."""

    def refresh(self) -> None:
        """Read new plans and steps. Raises StorageUnavailable or DamagedFile.

        If an edit has removed a plan, its flag is followed until its last stop is verified.
        """
        released = read_released(self._contracts)
        if not released.planned:  # otherwise the steps have just been read
            self.steps.refresh()
        files = {flag_key: flag.file for flag_key, flag in released.planned.items()}
        for flag_key in self.steps.flag_keys() - files.keys():
            for last in self.steps.known(flag_key)[-1:]:
                is_open = last.is_pending or (last.status == "applied" and not last.is_legacy)
                if last.kind == "stop" and is_open and (file := self.file_of(last)):
                    files[flag_key] = file
        self._files = files
        self.book = released.book

    def file_of(self, step: Step) -> Contract | None:
        """Return the flag file under which a step was approved; None if the lake lacks it."""
        with suppress(FileNotFoundError):
            return self._contracts.load_plan(step.version)
        return None

    def flag(self, flag_key: str) -> PlannedFlag | None:
        """Return a flag with all known steps, including those that this process has just added."""
        file = self._files.get(flag_key)
        return PlannedFlag(file, self.steps.known(flag_key)) if file else None

    def flags(self) -> list[PlannedFlag]:
        """Return all flags that have a release plan, with their known steps."""
        return [*filter(None, map(self.flag, self._files))]
