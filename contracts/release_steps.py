"""The steps that a release has taken under its plan, and the traffic split that each step sets.

The lake keeps a log of records per flag. Each record is a whole `Step` with a new status, and is never changed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from itertools import pairwise
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from contracts.exclusions import AttributeValue
from contracts.release_plan import SHARE_DIGITS, Stage, StepKind

StepStatus = Literal["approved", "applying", "applied", "verified", "dropped", "refused"]
"""A step is `approved`, then `applying` while a responder changes the flag, `applied` once the flag service has its
split, and `verified` once the traffic shows it. It is `dropped` if its approval no longer holds, and `refused` if the
flag service is not as the release left it, or rejects the change.
"""

WRITE_TIME: Final = timedelta(seconds=30)
"""How long a responder may take to change a flag. After that time, another responder tries again."""

BY_PLAN: Final = "the plan"
"""The approver of an automatic step."""


class Split(Struct, frozen=True):
    """Who gets the candidate. Create it with `of`, so that equal splits compare equal."""

    share: float = 0.0
    """The candidate's share of the users who are neither included nor excluded."""
    included: tuple[AttributeValue, ...] = ()
    """The users who always get the candidate, unless they are also excluded."""
    excluded: tuple[AttributeValue, ...] = ()
    """The users who never get the candidate."""

    @classmethod
    def of(
        cls, share: float, included: Iterable[AttributeValue] = (), excluded: Iterable[AttributeValue] = ()
    ) -> "Split":
        never = {*excluded}
        return cls(round(share, SHARE_DIGITS), _in_order({*included} - never), _in_order(never))

    @property
    def serves_candidate(self) -> bool:
        return bool(self.share or self.included)

    def without(self, segments: Iterable[AttributeValue]) -> "Split":
        """Return the split with more exclusions. It never gives the candidate to a user who did not have it."""
        return Split.of(self.share, self.included, [*self.excluded, *segments])

    def stopped(self) -> "Split":
        """Return the split after a rollback. It keeps the exclusions for a restart."""
        return Split.of(0, (), self.excluded)

    def __str__(self) -> str:
        """Return who gets the candidate, as in `role employee and 5% of the other users, except plan enterprise`."""
        if not self.serves_candidate:
            return "nobody"
        audience = [*map(str, self.included)]
        if self.share == 1:
            audience = ["all users"]
        elif self.share:
            percentage = f"{self.share * 100:g}%"
            audience.append(f"{percentage} of {'the other ' if audience else ''}users")
        exceptions = f", except {' and '.join(map(str, self.excluded))}" if self.excluded else ""
        return " and ".join(audience) + exceptions


class Step(Struct, frozen=True, kw_only=True):
    """One change of a release's split. The field names are those of the JSON, and must not change."""

    flag_key: str
    experiment_key: str | None
    number: int
    """Counts the steps of the flag, from 1."""
    kind: StepKind
    split: Split
    status: StepStatus = "approved"

    approved_at: datetime
    by: str
    """A user name, `the plan`, or the rollback rule that has fired."""
    version: str
    """The version of the flag file that was approved."""
    why: str | None = None
    """The reason for a step that the readout did not propose."""
    readout: str | None = None
    """The readout's next step at the approval."""
    signal_id: str | None = None
    """For a rollback: its signal."""

    begun_at: datetime | None = None
    """When a responder last began to change the flag."""
    since: datetime | None = None
    """From when the split applies; null unless the step is applied or verified."""
    settled_at: datetime | None = None
    """When the step was applied, dropped or refused."""
    revision: str | None = None
    """The flag's revision in the flag service after the change."""
    other_rules: str | None = None
    """A fingerprint of the flag's targeting rules that are not part of the split."""
    detail: str = ""
    """What was done, or why the step was not taken."""

    @property
    def is_pending(self) -> bool:
        return self.status in {"approved", "applying"}

    @property
    def is_taken(self) -> bool:
        return self.status in {"applied", "verified"}

    def settled(self, status: StepStatus, now: datetime, detail: str) -> "Step":
        """Return the step with the result of its approval."""
        since = now if status in {"applied", "verified"} else None
        return replace(self, status=status, since=since, settled_at=now, detail=detail)


@dataclass(frozen=True)
class ReleaseHistory:
    """The steps of a flag's current experiment."""

    records: Sequence[Step] = ()
    """The flag's whole log, oldest first."""
    experiment_key: str | None = None

    @cached_property
    def steps(self) -> list[Step]:
        """Each step with its newest status, oldest first. A new step drops an earlier step that is still pending."""
        newest = {record.number: record for record in self.records if record.experiment_key == self.experiment_key}
        steps = [*newest.values()]
        for index, (step, following) in enumerate(pairwise(newest.values())):
            if step.is_pending:
                steps[index] = replace(step, status="dropped", detail=f"Step {following.number} has replaced it.")
        return steps

    @property
    def next_number(self) -> int:
        return max((record.number for record in self.records), default=0) + 1

    @property
    def last(self) -> Step | None:
        return self.steps[-1] if self.steps else None

    @property
    def pending(self) -> Step | None:
        return self.last if self.last and self.last.is_pending else None

    @cached_property
    def attempt(self) -> list[Step]:
        """The steps that were taken since the release last began. It begins again with the first step after a stop."""
        attempt: list[Step] = []
        for step in self.steps:
            if step.is_taken:
                is_restart = bool(attempt) and attempt[-1].kind == "stop" and step.kind != "stop"
                attempt = [step] if is_restart else [*attempt, step]
        return attempt

    @property
    def current(self) -> Step | None:
        """The step whose split the flag service should have."""
        return self.attempt[-1] if self.attempt else None

    @property
    def split(self) -> Split:
        return self.current.split if self.current else Split()

    @property
    def stage(self) -> Stage | None:
        """The furthest stage of the attempt, even if it was stopped."""
        return next(
            (step.kind for step in reversed(self.attempt) if step.kind != "exclude" and step.kind != "stop"),  # noqa: PLR1714 - narrows the type
            None,
        )

    @property
    def stop(self) -> Step | None:
        """The rollback that is pending or in effect."""
        step = self.pending if self.pending and self.pending.kind == "stop" else self.current
        return step if step and step.kind == "stop" else None

    @property
    def restarted_at(self) -> datetime | None:
        """When the release last began again after a stop."""
        taken = [step for step in self.steps if step.is_taken]
        return self.attempt[0].since if len(self.attempt) < len(taken) else None

    @property
    def raced_step(self) -> Step | None:
        """The step that a responder was applying during the last rollback, until that rollback is verified."""
        if len(self.steps) < 2:  # noqa: PLR2004 - the step and the rollback
            return None
        step, stop = self.steps[-2:]
        has_overlapped = step.begun_at is not None and (step.settled_at is None or step.settled_at >= stop.approved_at)
        return step if has_overlapped and stop.kind == "stop" and stop.status == "applied" else None

    def has_same_outcomes(self, steps: Sequence[Step]) -> bool:
        """Return whether no step was added, taken or abandoned since the history had these steps."""
        own, other = ([(step.number, step.is_pending, step.is_taken) for step in each] for each in (self.steps, steps))
        return own == other

    def split_before(self, step: Step) -> Split:
        """Return the split that a step has changed, or would change."""
        earlier = [other for other in self.steps if other.is_taken and other.number < step.number]
        return earlier[-1].split if earlier else Split()


def _in_order(segments: Iterable[AttributeValue]) -> tuple[AttributeValue, ...]:
    return tuple(sorted(segments, key=lambda segment: (segment.attribute, segment.value or "")))
