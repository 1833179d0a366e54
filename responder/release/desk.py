"""Reads a release and records a person's approvals, for `evidence release`. It never changes a flag."""

from dataclasses import dataclass
from datetime import datetime
from time import monotonic, sleep

from contracts.errors import EvidenceError, UnknownFlag
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.releases.summaries import ReleaseSummary, summarize_releases
from readout.observe.release.step_readouts import keep_readout
from readout.result import BaseReadout
from responder.release.approvals import StepNotPossible, new_stop
from responder.release.tracker import last_plan
from sinks.committing.contract_store import ContractRelease, ContractStore, planned_flag, releases_of
from sinks.committing.lineage import read_lake_id
from sinks.responder_presence import ResponderPresence, read_presences, running_responders
from sinks.storage import Storage


@dataclass(frozen=True, slots=True)
class ReleaseDesk:
    """One flag's release in a lake."""

    storage: Storage
    flag_key: str

    def read(self) -> PlannedFlag:
        """Return the flag file that workers use, with its steps. Raises EvidenceError if it has no plan."""
        flag = planned_flag(self.storage, self._published_file())
        if flag is None:
            fix = "replace states and decisionDate by a line such as release: {canary: 5%, test: 14d}"
            raise EvidenceError(f"the flag file of {self.flag_key} has no release plan; {fix}")
        return flag

    def read_to_stop(self) -> PlannedFlag:
        """Like `read`. If an edit has removed the plan, return the last plan, since its split may still have users."""
        store = ContractStore(self.storage)
        published = self._published_file()
        last = None if published.plan else last_plan(store, store.steps.read(self.flag_key))
        if last is None:
            return self.read()

        file = store.load(published.version)
        has_target = last.rollback_target in file.variations and last.rollback_target not in file.flag.retired
        is_frozen = last.step_log.current and last.contract().states[0] in file.states
        is_replaced = last.candidate in file.flag.retired and not last.step_log.split.serves_candidate
        if has_target and not is_frozen and not is_replaced:
            return last
        return self.read()

    def find(self) -> PlannedFlag | None:
        """Like `read`, but return None while the workers have no plan of this flag."""
        try:
            return planned_flag(self.storage, self._published_file())
        except UnknownFlag:
            return None

    def releases(self) -> list[ReleaseSummary]:
        """Return all releases of the flag, even if its file no longer has a plan."""
        store = ContractStore(self.storage)
        file = store.load(self._published_file().version)
        return summarize_releases(store.steps.read(self.flag_key), file.experiment_key)

    def record(self, flag: PlannedFlag, step: Step, readout: BaseReadout | None = None) -> None:
        """Add a step to the log, and keep its readout. Raises StepNotPossible if a step came after `flag` was read."""
        if readout:
            keep_readout(self.storage, step, readout)
        while not ContractStore(self.storage).steps.append(step, flag.records):
            # Another writer was first. Try again if its record has not added, taken or abandoned a step.
            known_steps = flag.step_log.steps
            flag = self.read()
            if not flag.step_log.has_same_outcomes(known_steps):
                raise StepNotPossible("the release has just taken another step, so nothing was recorded; look again")

    def stop(self, now: datetime, by: str, why: str | None) -> Step:
        """Record and return the approval of a rollback. A pending rollback is kept, unless it has failed before."""
        while True:
            flag = self.read_to_stop()
            if flag.rollback_target == flag.candidate:
                fix = "name an emergency route in rollback.defaultVariation, or change the flag by hand"
                raise StepNotPossible(f"{flag.control} is retired, so a rollback has no route to serve; {fix}")
            stop = flag.step_log.stop
            if stop and stop.is_pending and not stop.detail:
                return stop
            step = new_stop(flag, now, by=by, why=why)
            if ContractStore(self.storage).steps.append(step, flag.records):
                return step

    def responders(self, now: datetime) -> list[ResponderPresence]:
        return running_responders(read_presences(self.storage), now)

    def await_attempt(self, step: Step, timeout_s: float) -> Step:
        """Return the step's newest record, as soon as a responder has tried to apply it or the time is over."""
        steps = ContractStore(self.storage).steps
        deadline = monotonic() + timeout_s
        while True:
            # A later stop may have replaced this stop.
            records = steps.read(self.flag_key)
            since = [record for record in records if record.number >= step.number and record.kind == step.kind]
            newest = since[-1] if since else step
            if newest.is_taken or newest.detail or monotonic() >= deadline:
                return newest
            sleep(0.5)

    def _published_file(self) -> ContractRelease:
        read_lake_id(self.storage)  # raises if there is no lake
        releases = releases_of(self.storage, self.flag_key)
        if not releases:
            raise UnknownFlag(f"the lake has no flag {self.flag_key}; check its key, and that a worker has its file")
        return releases[-1]
