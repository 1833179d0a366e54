"""The steps that a release has taken under its plan, and the traffic split that each step sets.

The lake keeps a log of records per flag. Each record is a whole `Step` with a new status, and is never changed.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from contracts.durations import Duration, Instant
from contracts.flag_files.exclusions import AttributeValue
from contracts.flag_files.model_names import is_same_model
from contracts.releases.plan import SHARE_DIGITS, STAGES, Stage, StepKind
from contracts.times import to_microseconds

StepStatus = Literal["approved", "applying", "applied", "verified", "dropped", "refused"]
"""A step is `approved`, then `applying` while a responder changes the flag, `applied` once the flag service has its
split, and `verified` once the traffic shows it. It is `dropped` if its approval no longer holds, and `refused` if the
flag service is not as the release left it, or rejects the change.
"""

WRITE_TIME: Final[Duration] = 30_000_000
"""How long a responder may take to change a flag. After that time, another responder tries again."""

BY_PLAN: Final = "the plan"
"""The approver of an automatic step."""

BY_RESPONDER: Final = "the responder"
"""The approver of a stop that takes back what is no longer allowed."""

ADOPTED: Final = "Adopted from the flag."
"""The detail of a step that approves what the flag already serves."""

RouteParts = tuple[tuple[str, str], ...]
"""The sorted names and values of what a variation runs."""


class Split(Struct, frozen=True):
    """The audience of a variation; in a step, that of the candidate. Create it with `of`, which sorts it."""

    share: float = 0.0
    """The candidate's share of the users who are neither included nor excluded."""
    included: tuple[AttributeValue, ...] = ()
    """The users who always get the candidate, unless they are also excluded."""
    excluded: tuple[AttributeValue, ...] = ()
    """The users who never get the candidate."""

    @classmethod
    def of(
        cls, share: float, included: Iterable[AttributeValue] = (), excluded: Iterable[AttributeValue] = ()
    ) -> Split:
        never = {*excluded}
        return cls(round(share, SHARE_DIGITS), _in_order({*included} - never), _in_order(never))

    @property
    def serves_candidate(self) -> bool:
        return bool(self.share or self.included)

    def share_of(self, segment: AttributeValue | None) -> float:
        """Return the candidate's share of a segment's users. None stands for the users outside of all segments."""
        if segment in self.excluded:
            return 0
        return 1 if segment in self.included else self.share

    def exceeds(self, allowed: Split) -> bool:
        """Return whether this split gives the candidate to users to whom `allowed` does not give it."""
        includes_more = allowed.share < 1 and not {*self.included} <= {*allowed.included}
        excludes_less = self.serves_candidate and not {*allowed.excluded} <= {*self.excluded}
        return self.share > allowed.share or includes_more or excludes_less

    def without(self, segments: Iterable[AttributeValue]) -> Split:
        """Return the split with more exclusions. It never gives the candidate to a user who did not have it."""
        return Split.of(self.share, self.included, [*self.excluded, *segments])

    def stopped(self) -> Split:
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


NOBODY: Final = Split()
EVERYONE: Final = Split(1)


class StepTerms(Struct, frozen=True, kw_only=True):
    """What the flag file said when a step was approved. A later edit of the file does not change the approval."""

    control: str
    candidate: str
    route: RouteParts
    control_route: RouteParts
    test_us: Duration | None
    """The length of the A/B test."""
    is_inferred: bool = False
    """Whether the step did not record its terms, so they are those of the flag file with its `version`."""

    def has_same_candidate(self, other: StepTerms) -> bool:
        """Return whether the candidate's route is unchanged, apart from changes that control has got too."""
        own_changes = route_changes(self.route, other.route) - route_changes(self.control_route, other.control_route)
        return self.candidate == other.candidate and not own_changes

    def has_same_control(self, other: StepTerms) -> bool:
        """Return whether control's route is unchanged, apart from changes that the candidate has got too."""
        return route_changes(self.control_route, other.control_route) <= route_changes(self.route, other.route)


class OutageRecord(Struct, frozen=True):
    """The failures for which a candidate was rolled back. A pause lasts from their start until the stage is resumed."""

    incident_id: str
    since: datetime


class Step(Struct, frozen=True, kw_only=True):
    """One change of a release's split. The field names are those of the JSON, and must not change."""

    flag_key: str
    experiment_key: str | None
    number: int
    """Counts the steps of the flag, from 1."""
    earlier_steps: int = 0
    """How many steps the flag's earlier releases have; 0 for the steps of versions up to 0.7.0."""
    kind: StepKind
    split: Split
    status: StepStatus = "approved"

    approved_at: datetime
    by: str
    """A user name, `the plan`, `the responder`, or the rollback rule that has fired."""
    version: str
    """The version of the flag file that was approved."""
    terms: StepTerms | None = None
    """Null if the step did not record them, and the lake lacks its flag file."""
    why: str | None = None
    """The reason for a step that the readout did not propose."""
    readout: str | None = None
    """The readout's next step at the approval."""
    because: str = ""
    """The readout's reason for a step that it proposed."""
    signal_id: str | None = None
    """For a rollback: its signal."""
    returns_to: int | None = None
    """For a stage on a winner's way back, which has no test: the `number` of the step that first gave it all users."""
    resumes: OutageRecord | None = None
    """For a stage that continues its attempt after a rollback: the outage that has interrupted it."""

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
    """What was done, or why the step was not taken, or is not applied yet."""

    @property
    def position(self) -> int:
        """The number that people see, which counts the steps of one release."""
        return self.number - self.earlier_steps

    @property
    def is_pending(self) -> bool:
        return self.status in {"approved", "applying"}

    @property
    def is_taken(self) -> bool:
        return self.status in {"applied", "verified"}

    @property
    def approved_us(self) -> Instant:
        """`approved_at`, in which the responder computes all times."""
        return to_microseconds(self.approved_at)

    @property
    def begun_us(self) -> Instant | None:
        return to_microseconds(self.begun_at) if self.begun_at else None

    @property
    def since_us(self) -> Instant:
        """From when the split applies, or else the time of the approval."""
        return to_microseconds(self.since or self.approved_at)

    @property
    def settled_us(self) -> Instant:
        """When the step was settled, or else approved."""
        return to_microseconds(self.settled_at or self.approved_at)

    @property
    def stage(self) -> Stage | None:
        """The stage that the step begins; None for the steps that give the candidate to nobody new."""
        return next((stage for stage in STAGES if stage == self.kind), None)

    @property
    def resumes_stage(self) -> bool:
        """Whether the step continues the stage that was stopped, unlike a winner's canary."""
        return self.resumes is not None and self.returns_to is None

    @property
    def control(self) -> str:
        return self.terms.control if self.terms else "control"

    @property
    def candidate(self) -> str:
        return self.terms.candidate if self.terms else "candidate"

    def is_for(self, terms: StepTerms | None, experiment_key: str | None) -> bool:
        """Return whether the step is about this candidate. If its route is unknown, the experiment key decides."""
        has_same_key = self.experiment_key == experiment_key
        if self.terms is None or terms is None:
            return has_same_key
        return self.terms.has_same_candidate(terms) and (has_same_key or bool(terms.route))

    def settled(self, status: StepStatus, now: datetime, detail: str) -> Step:
        """Return the step with the result of its approval."""
        since = now if status in {"applied", "verified"} else None
        return replace(self, status=status, since=since, settled_at=now, detail=detail)


def route_changes(before: RouteParts, after: RouteParts) -> set[tuple[str, str | None, str | None]]:
    """Return each part that differs, with its old and its new value. Another name of the same model is no change."""
    old = dict(before)
    new = dict(after)
    changed = {part for part in old | new if old.get(part) != new.get(part)}
    if "model_route" in changed & old.keys() & new.keys() and is_same_model(old["model_route"], new["model_route"]):
        changed.remove("model_route")
    return {(part, old.get(part), new.get(part)) for part in changed}


def _in_order(segments: Iterable[AttributeValue]) -> tuple[AttributeValue, ...]:
    return tuple(sorted(segments, key=lambda segment: (segment.attribute, segment.value or "")))
