"""Keeps the flag files of a lake and their steps in memory, so that no rollback must wait for them."""

from contextlib import suppress

from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from pipeline.flag_files.in_use import ReleasedFlags, read_released
from sinks.committing.contract_store import ContractStore
from sinks.storage import Storage


class ReleaseTracker:
    """The flags that have a release plan, as last read. Several threads may use it."""

    def __init__(self, storage: Storage) -> None:
        self._contracts = ContractStore(storage)
        self._files: dict[str, Contract] = {}
        self._files_of_stops: dict[str, Contract | None] = {}
        self._flags: dict[str, PlannedFlag] = {}
        self.steps = self._contracts.steps
        self.released = ReleasedFlags()
        """All flag files, as workers use them."""

    def refresh(self) -> None:
        """Read new plans and steps. Raises StorageUnavailable or DamagedFile."""
        released = read_released(self._contracts)
        # Only a plan adds steps, but a new lake may begin with a copy of the steps.
        may_have_steps = released.has_had_plans or not self.released.book or self.steps.flag_keys()
        if may_have_steps and not released.planned:  # with a plan, the steps have just been read
            self.steps.refresh()
        self.released = released

        files = {flag_key: flag.file for flag_key, flag in released.planned.items()}
        for flag_key in self.steps.flag_keys() - files.keys():
            flag = last_plan(self._contracts, self.steps.known(flag_key))
            if flag and _is_left_open(flag, released.book.flags.get(flag_key)):
                files[flag_key] = flag.file
        self._files = files

        # A stop must not wait for its flag file.
        stops = filter(None, (flag.step_log.stop for flag in self.flags()))
        self._files_of_stops = {stop.version: _file_of(self._contracts, stop) for stop in stops}

    def has_new_steps(self) -> bool:
        """Read only the steps, with one listing, and return whether they have changed."""
        before = self._known_steps()
        self.steps.refresh()
        return self._known_steps() != before

    def flag(self, flag_key: str) -> PlannedFlag | None:
        """Return a flag with all known steps, including those that this process has just added."""
        file = self._files.get(flag_key)
        if file is None:
            return None

        flag = PlannedFlag(file, self.steps.known(flag_key))
        known = self._flags.get(flag_key)
        if known == flag:  # its step log is computed
            return known
        self._flags[flag_key] = flag
        return flag

    def flags(self) -> list[PlannedFlag]:
        """Return all flags that have a release plan, with their known steps."""
        return [*filter(None, map(self.flag, self._files))]

    def as_stopped(self, flag: PlannedFlag) -> PlannedFlag:
        """Return the flag with the file that its stop was approved under, since an edit may rename variations."""
        stop = flag.step_log.stop
        file = self._files_of_stops.get(stop.version) if stop else None
        return PlannedFlag(file, flag.records) if file else flag

    def _known_steps(self) -> list[tuple[Step, ...]]:
        return [self.steps.known(flag_key) for flag_key in sorted(self.steps.flag_keys())]


def last_plan(store: ContractStore, records: tuple[Step, ...]) -> PlannedFlag | None:
    """Return a flag with the file of its last step; None if it has no step, or the lake lacks that file."""
    if not records:
        return None
    last_step = max(records, key=lambda step: step.number)
    file = _file_of(store, last_step)
    return PlannedFlag(file, records) if file else None


def _file_of(store: ContractStore, step: Step) -> Contract | None:
    with suppress(FileNotFoundError):
        return store.load_plan(step.version)
    return None


def _is_left_open(flag: PlannedFlag, present_file: Contract | None) -> bool:
    """Return whether to keep following a plan that an edit has removed.

    That is so while it has a pending step or an unverified stop, or may have users for whom the file has no state.
    """
    step_log = flag.step_log
    if step_log.pending or step_log.state == "stopping":
        return True

    may_have_users = step_log.state == "running" or bool(step_log.unconfirmed_writes)
    is_run_by_hand = present_file and any(state != "offline" for state, _ in present_file.states)
    return may_have_users and not is_run_by_hand
