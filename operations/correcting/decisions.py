"""Decides for each stored outcome whether it gets a correction, and with which numbers. Pure.

The ledger says which records earlier commands have corrected. So an outcome's versions tell which changes are *in
force*: made, and not undone. A field whose scaling is in force is not scaled again, whatever the selection. An undo
repeats the other changes on the numbers that the service has sent.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from contracts.wire.positions import BLOCK_SIZE, Position
from operations.correcting.calls import CallContext
from operations.correcting.changes import OutcomeFields, apply_changes
from operations.correcting.model_changes import Remark, RemarkCode, has_model
from operations.correcting.stored import Obstacle, StoredOutcome, StoredVersion
from sinks.correction_ledger import CorrectionBatch, NumberChange

DecisionCode = (
    Literal["send", "done", "unchanged", "unread", "waiting", "scaled", "no_original", "overflow", "refused"]
    | Obstacle
    | RemarkCode
)

DECISION_MEANINGS: Final[Mapping[DecisionCode, str]] = {
    "send": "needs this change",
    "done": "an earlier run has done this",
    "unchanged": "has nothing to change",
    "billed": "keeps its gateway's bill",
    "no_usage": "has neither output tokens nor a cost, like an abandoned or failed call",
    "unpriced": "a call keeps its cost",
    "undivided": "its total is not divided among its calls; correct it without --model",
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

RESOLVED_CODES: Final[frozenset[DecisionCode]] = frozenset({"send", "done", "unchanged", "billed", "no_usage"})
"""Decisions that leave nothing to fix."""


class CorrectionDecision(NamedTuple):
    """What happens to an outcome, and why."""

    code: DecisionCode
    fields: OutcomeFields | None = None
    """The corrected outcome, if it is sent."""
    problem: str = ""
    """Why workers would reject the correction, or why a call keeps its cost."""
    remark: Remark | None = None
    """Why a call of a corrected outcome stays wrong."""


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

    def decide(self, outcome: StoredOutcome, call: CallContext | None = None) -> CorrectionDecision:
        """Return the decision. Changes of one model need the outcome's context as a `call`."""
        model = self._changes[0].model
        if model and call and not has_model(outcome.records[-1].fields, model, call):
            return CorrectionDecision("unchanged")  # whatever other commands are doing to it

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
            current = outcome.records[-1].fields
            decision = self._undo(earlier, call) if self._is_undo else self._change(current, earlier, call)
        except OverflowError:
            return CorrectionDecision("overflow")
        return CorrectionDecision(outcome.obstacle) if outcome.obstacle and decision.code == "send" else decision

    def decide_unread(self, outcome: OutcomeFields) -> CorrectionDecision:
        """Return the decision on an outcome that is only in Kafka. Only the lake would show a call's model."""
        with suppress(OverflowError):
            if self._changes[0].model is None and apply_changes(outcome, self._changes) == outcome:
                return CorrectionDecision("unchanged")
        return CorrectionDecision("unread")

    def _change(self, current: OutcomeFields, earlier: _EarlierChanges, call: CallContext | None) -> CorrectionDecision:
        scalings = _find_scalings(earlier.in_force)
        changes = []
        for change in self._changes:
            overlapping = [scaling for scaling in scalings if change.action == "scale" and _overlap(scaling, change)]
            if any(_includes(scaling, change) for scaling in overlapping):
                continue
            if overlapping and (change.model is None or apply_changes(current, [change], call) != current):
                return CorrectionDecision("scaled")
            changes.append(change)

        remarks: list[Remark] = []
        corrected = apply_changes(current, changes, call, remarks.append)
        unresolved = next((remark for remark in remarks if remark.code not in RESOLVED_CODES), None)
        if corrected != current:
            return CorrectionDecision("send", corrected, remark=unresolved)
        if unresolved:
            return CorrectionDecision(unresolved.code, problem=unresolved.problem)
        if any(change in earlier.in_force for change in self._changes):
            return CorrectionDecision("done")
        return CorrectionDecision(remarks[0].code if remarks else "unchanged")

    def _undo(self, earlier: _EarlierChanges, call: CallContext | None) -> CorrectionDecision:
        if not any(change in earlier.in_force for change in self._changes):
            return CorrectionDecision("unchanged")
        remaining = [change for change in earlier.in_force if change not in (*self._changes, *earlier.replaced)]
        return CorrectionDecision("send", apply_changes(earlier.source, remaining, call))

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


def _find_scalings(in_force: Iterable[NumberChange]) -> list[NumberChange]:
    """Return the scalings among some changes. A number keeps its factor under a new name."""
    scalings: list[NumberChange] = []
    for change in in_force:
        if change.action == "scale":
            scalings.append(change)
        elif change.new_name:
            scalings = [scaling for scaling in scalings if scaling.field != change.new_name]
            scalings += [
                replace(scaling, field=change.new_name) for scaling in scalings if scaling.field == change.field
            ]
    return scalings


def _overlap(scaling: NumberChange, other: NumberChange) -> bool:
    """Return whether two scalings may change the same number."""
    return scaling.field == other.field and (scaling.model == other.model or None in {scaling.model, other.model})


def _includes(scaling: NumberChange, other: NumberChange) -> bool:
    """Return whether a scaling has done all that another scaling of its field would do."""
    return scaling.number == other.number and scaling.model in {None, other.model}


def _after_command(earlier: _EarlierChanges, changes: Sequence[NumberChange], *, is_undo: bool) -> _EarlierChanges:
    """Return the changes after one more command. That command has skipped the scalings that were in force."""
    if not is_undo:
        changes = [change for change in changes if change.action != "scale" or change not in earlier.in_force]
    others = [change for change in earlier.in_force if change not in changes]
    replaced = [change for change in earlier.replaced if change not in changes]
    return _EarlierChanges(earlier.source, others if is_undo else [*others, *changes], replaced)
