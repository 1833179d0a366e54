"""Reads a release and records a person's approvals, for `evidence release`. It never changes a flag."""

from dataclasses import dataclass
from datetime import datetime

from contracts.errors import EvidenceError, UnknownFlag
from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from operations.release.approvals import StepNotPossible, new_step
from readout.observe.live.protection import running_responders
from signals.responses import ResponderPresence, read_presences
from sinks.committing.contract_store import planned_flag, releases_of
from sinks.committing.lineage import read_lake_id
from sinks.committing.step_store import StepStore
from sinks.storage import Storage


@dataclass(frozen=True, slots=True)
class ReleaseDesk:
    """One flag's release in a lake."""

    storage: Storage
    flag_key: str

    def read(self) -> PlannedFlag:
        """Return the flag file that workers use, with its steps. Raises EvidenceError if it has no plan."""
        read_lake_id(self.storage)  # raises if there is no lake
        releases = releases_of(self.storage, self.flag_key)
        if not releases:
            raise UnknownFlag(f"the lake has no flag {self.flag_key}; check its key, and that a worker has its file")
        flag = planned_flag(self.storage, releases[-1])
        if flag is None:
            fix = "replace states and decisionDate by a line such as release: {canary: 5%, test: 14d}"
            raise EvidenceError(f"the flag file of {self.flag_key} has no release plan; {fix}")
        return flag

    def record(self, flag: PlannedFlag, step: Step) -> None:
        """Add a step to the release's log. Raises StepNotPossible if another step came after `flag` was read."""
        while not StepStore(self.storage).append(step, flag.records):
            # Another writer was first. Try again if its record has not added, taken or abandoned a step.
            known_steps = flag.history.steps
            flag = self.read()
            if not flag.history.has_same_outcomes(known_steps):
                raise StepNotPossible("the release has just taken another step, so nothing was recorded; look again")

    def stop(self, now: datetime, by: str, why: str | None) -> Step:
        """Record the approval of a rollback, and return it. If a rollback is already pending, return that instead."""
        while True:
            flag = self.read()
            history = flag.history
            if history.pending and history.pending.kind == "stop":
                return history.pending
            pending_exclusions = history.pending.split.excluded if history.pending else ()
            split = history.split.without(pending_exclusions).stopped()
            step = new_step(flag, "stop", split, now, by=by, why=why)
            if StepStore(self.storage).append(step, flag.records):
                return step

    def responders(self, now: datetime) -> list[ResponderPresence]:
        return running_responders(read_presences(self.storage), now)
