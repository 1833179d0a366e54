"""Decides for each stored outcome whether it gets a correction, and with which numbers. Pure.

The ledger says which records earlier commands have corrected. So an outcome's versions tell which changes are *in
force*: made, and not undone. A field whose scaling is in force is not scaled again, whatever the selection. An undo
repeats the other changes on the numbers that the service has sent.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Final, Literal, NamedTuple

from contracts.wire.positions import BLOCK_SIZE, Position
from operations.correcting.changes import OutcomeFields, apply_changes
from operations.correcting.stored import Obstacle, StoredOutcome, StoredVersion
from sinks.correction_ledger import CorrectionBatch, NumberChange

DecisionCode = (
    Literal["send", "done", "unchanged", "unread", "waiting", "scaled", "no_original", "overflow", "refused"] | Obstacle
)

DECISION_MEANINGS: Final[Mapping[DecisionCode, str]] = {
    "send": "needs this change",
    "done": "an earlier run has done this",
    "unchanged": "has nothing to change",
    "unread": "not in the lake yet; run this again after the workers' next checkpoint",
    "waiting": "its last correction is not in the lake yet; run this again after the workers' next checkpoint",
    "scaled": "scaled by another factor already; undo that first, see: evidence dlq history",
    "no_original": "corrected before, but the lake has lost its original or that history",
    "overflow": "the result is too large for a number",
    "refused": "its correction would be rejected",
    "own_time": "a database row, or a moved version; correct it at its source",
    "no_id": "has no eventId, and its time does not identify it",
    "old_format": "stored without its ID, in the lake formats 1 and 2",
    "attribute": "its flag file has not kept that attribute; select it by other options",
}

RESOLVED_CODES: Final[frozenset[DecisionCode]] = frozenset({"send", "done", "unchanged"})
"""Decisions that leave nothing to fix."""


class CorrectionDecision(NamedTuple):
    """What happens to an outcome, and why."""

    code: DecisionCode
    fields: OutcomeFields | None = None
    """The corrected outcome, if it is sent."""
    problem: str = ""
    """Why workers would reject the correction."""


class _EarlierChanges(NamedTuple):
    """What earlier commands have done to an outcome."""

    source: OutcomeFields
    """The service's last version."""
    in_force: Sequence[NumberChange]
    replaced: Sequence[NumberChange]
    """The changes in force that came before the service's last version, and so have no effect."""


class CorrectionJudge:
    """Decides which outcomes one command corrects."""

    def __init__(
        self,
        changes: tuple[NumberChange, ...],
        batches: Iterable[CorrectionBatch],
        is_read: Callable[[CorrectionBatch], bool],
        *,
        is_undo: bool,
    ) -> None:
        """`batches` are those of earlier commands. `is_read` says whether workers have stored all that a batch sent."""
        self._changes = changes
        self._is_undo = is_undo
        self._is_read = is_read
        self._batches = defaultdict[tuple[int, str, int, int], list[tuple[int, int, CorrectionBatch]]](list)
        """By block of positions: the number, the bits and the content of each batch that lists some of them."""
        for number, batch in enumerate(batches):
            for block in batch.corrected:
                self._batches[block[:-1]].append((number, block[-1], batch))

    def decide(self, outcome: StoredOutcome) -> CorrectionDecision:
        versions = [[*copies] for _, copies in groupby(outcome.records, attrgetter("version"))]

        # A batch that lists the version which still counts is on its way, unless workers have read past it.
        batch = self._find_batch(versions[-1])
        if batch is not None and not self._is_read(batch):
            if (batch.command.changes, batch.command.is_undo) != (self._changes, self._is_undo):
                return CorrectionDecision("waiting")
            if batch.is_complete:
                return CorrectionDecision("done")
            # An interrupted batch may have sent this correction. Sending it again only makes a duplicate.

        earlier = self._read_earlier_changes(versions)
        if earlier is None:
            return CorrectionDecision("no_original")
        try:
            decision = self._undo(earlier) if self._is_undo else self._change(outcome.records[-1].fields, earlier)
        except OverflowError:
            return CorrectionDecision("overflow")
        return CorrectionDecision(outcome.obstacle) if outcome.obstacle and decision.code == "send" else decision

    def _change(self, current: OutcomeFields, earlier: _EarlierChanges) -> CorrectionDecision:
        scaled = _find_factors(earlier.in_force)
        changes = [
            change for change in self._changes if change.action != "scale" or scaled.get(change.field) != change.number
        ]
        if any(change.action == "scale" and change.field in scaled for change in changes):
            return CorrectionDecision("scaled")

        corrected = apply_changes(current, changes)
        if corrected != current:
            return CorrectionDecision("send", corrected)
        return CorrectionDecision(
            "done" if any(change in earlier.in_force for change in self._changes) else "unchanged"
        )

    def _undo(self, earlier: _EarlierChanges) -> CorrectionDecision:
        if not any(change in earlier.in_force for change in self._changes):
            return CorrectionDecision("unchanged")
        remaining = [change for change in earlier.in_force if change not in (*self._changes, *earlier.replaced)]
        return CorrectionDecision("send", apply_changes(earlier.source, remaining))

    def _read_earlier_changes(self, versions: Sequence[Sequence[StoredVersion]]) -> _EarlierChanges | None:
        """Return the changes of an outcome, given the copies of each version. None if its beginning was deleted."""
        first = versions[0][-1]
        if first.is_from_command:
            return None

        earlier = _EarlierChanges(first.fields, in_force=(), replaced=())
        for copies, (*_, newer) in pairwise(versions):
            if not newer.is_from_command:
                earlier = _EarlierChanges(newer.fields, earlier.in_force, replaced=earlier.in_force)
            elif batch := self._find_batch(copies):
                earlier = _after_command(earlier, batch.command.changes, is_undo=batch.command.is_undo)
            else:
                return None
        return earlier

    def _find_batch(self, copies: Sequence[StoredVersion]) -> CorrectionBatch | None:
        """Return the last batch that has corrected one of these records."""
        if not self._batches:
            return None
        found = {number: batch for copy in copies for number, batch in self._list_batches(copy.position)}
        return found[max(found)] if found else None

    def _list_batches(self, position: Position) -> list[tuple[int, CorrectionBatch]]:
        generation, topic, partition, offset = position
        in_block = self._batches.get((generation, topic, partition, offset // BLOCK_SIZE), ())
        return [(number, batch) for number, bits, batch in in_block if bits >> offset % BLOCK_SIZE & 1]


def _find_factors(in_force: Iterable[NumberChange]) -> dict[str, float | None]:
    """Return the factor by which each field is scaled. A number keeps its factor under a new name."""
    factors: dict[str, float | None] = {}
    for change in in_force:
        if change.action == "scale":
            factors[change.field] = change.number
        elif change.new_name:
            factors.pop(change.new_name, None)
            if change.field in factors:
                factors[change.new_name] = factors[change.field]
    return factors


def _after_command(earlier: _EarlierChanges, changes: Sequence[NumberChange], *, is_undo: bool) -> _EarlierChanges:
    """Return the changes after one more command. That command has skipped the scalings that were in force."""
    if not is_undo:
        changes = [change for change in changes if change.action != "scale" or change not in earlier.in_force]
    others = [change for change in earlier.in_force if change not in changes]
    replaced = [change for change in earlier.replaced if change not in changes]
    return _EarlierChanges(earlier.source, others if is_undo else [*others, *changes], replaced)
