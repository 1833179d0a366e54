"""Records for an incident's page when a stopped candidate comes back, and when that ends without a new stop.

Under a release plan, no rollback watches a verified stop: the release's check finds a candidate that is `unapproved`.
"""

from collections.abc import Iterable, Sequence

import msgspec

from contracts.releases.steps import Step
from contracts.times import to_datetime, to_microseconds
from readout.release_result import ReleaseProblem
from responder.release.situation import ReleaseSituation
from responder.release.witnesses import ReleaseWitnesses
from responder.rollbacks.endings import describe_stop_by_hand
from signals.incidents import is_gap
from signals.responses import BY_HAND, RollbackReader, RollbackRecord


class RelapseRecorder:
    """Keeps the records of a verified stop in line with the problems of its release."""

    def __init__(self, witnesses: ReleaseWitnesses) -> None:
        self._witnesses = witnesses
        self._records = RollbackReader(witnesses.storage)
        self._settled: set[str] = set()
        """The flags whose records are known to show no relapse. That saves a listing in each visit."""

    def update(self, situation: ReleaseSituation, problems: Sequence[ReleaseProblem]) -> None:
        """Write the records that have changed. Raises StorageUnavailable."""
        flag_key = situation.flag.file.flag_key
        relapse = next(
            (problem for problem in problems if problem.code == "unapproved" and not problem.variation), None
        )
        stop = situation.step_log.stop
        if stop is None or stop.status != "verified" or (relapse is None and flag_key in self._settled):
            return

        signals = self._witnesses.signals_about(situation.flag)
        all_records = self._records.read() if signals else {}
        records = [(signal, all_records[signal.id]) for signal in signals if signal.id in all_records]
        undone = [record for _, record in records if record.events[-1].kind == "relapse"]
        if relapse:
            ongoing = (record for signal, record in records if not is_gap(signal.ended, situation.now))
            verified = (record for record in ongoing if record.status == "rolled_back")
            detail = f"It was verified, but has been undone. {relapse.text} {relapse.fix}"
            self._write(record.undone(to_datetime(situation.now), detail) for record in verified)
        else:
            self._write(filter(None, (self._ending(record, stop, situation) for record in undone)))

        if relapse or undone:
            self._settled.discard(flag_key)
        else:
            self._settled.add(flag_key)

    def _ending(self, undone: RollbackRecord, stop: Step, situation: ReleaseSituation) -> RollbackRecord | None:
        """Return the record that ends a relapse; None until the candidate's traffic has been quiet for long enough."""
        returned_at = to_microseconds(undone.events[-1].at)
        units = self._witnesses.traffic.units_of(stop.flag_key)
        last_request = max((unit.began_at for unit in units if unit.variation == stop.candidate), default=0)
        stopped_at = max(last_request, returned_at)
        if not any(unit.began_at > stopped_at + self._witnesses.policy.quiet for unit in units):
            return None

        by, detail = BY_HAND, f"{describe_stop_by_hand(returned_at, stopped_at)}."
        if stop.approved_us > returned_at:  # that stop's rollback records this too, unless the incident is over
            by, detail, stopped_at = stop.by, stop.detail, stop.since_us
        return RollbackRecord(
            signal_id=undone.signal_id,
            variation=undone.variation,
            changed_at=to_datetime(stopped_at),
            status="rolled_back",
            status_at=to_datetime(situation.now),
            detail=detail,
            by=by,
            last_request=to_datetime(last_request) if last_request else None,
        )

    def _write(self, records: Iterable[RollbackRecord]) -> None:
        for record in records:
            self._witnesses.storage.create_once(record.file_name, msgspec.json.encode(record))
