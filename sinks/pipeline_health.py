"""The health of the pipeline: through which time each flag is guarded. The field names are those of the JSON."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Literal

import msgspec

HealthStatus = Literal["missing", "stuck", "behind", "healthy", "finished", "unknown"]
"""From worst to best. It is `unknown` if no worker has reported, as in a lake of imported files."""

LinkName = Literal["service", "relay", "worker", "rules", "responder", "lake"]
"""The links of the chain from an event to its rollback, and the lake, through which a reader learns of them."""


class PartitionHealth(msgspec.Struct, frozen=True):
    """One partition of the three topics."""

    partition: int
    status: HealthStatus
    complete_through: datetime
    """The lake has all records that were published before this time."""
    worker: str | None = None
    """The ID of its running owner."""
    lag: int | None = None
    """The number of unread records; null without a running owner."""
    problem: str = ""


class WorkerHealth(msgspec.Struct, frozen=True):
    """A worker that runs, or that has ended since another worker last started."""

    id: str
    host: str
    version: str
    is_running: bool
    seen_at: datetime


class PipelineProblem(msgspec.Struct, frozen=True):
    """Why flags are not guarded."""

    status: HealthStatus
    since: datetime
    """The time up to which the link has done its work."""
    title: str
    fix: str
    link: LinkName = "worker"
    flag_key: str | None = None
    """The only flag that is affected; null if all flags are."""

    @property
    def is_outage(self) -> bool:
        """False for an invalid source file: rules and rollbacks go on with the records of the other files."""
        return (self.link, self.status) != ("relay", "stuck")

    def affects(self, flag_key: str) -> bool:
        return self.is_outage and self.flag_key in {None, flag_key}

    @property
    def consequences(self) -> list[str]:
        return [self.impact, "Automatic release steps wait."]

    @property
    def impact(self) -> str:
        since = f"{self.since:%-d %b, %H:%M} UTC"
        match self.link:
            case "service":
                return f"Its users may have got no answer since {since}, and no rollback rule can see that."
            case "relay" | "worker":
                return f"Records since {since} may be missing from results and rollback rules."
            case "rules":
                return f"Harm since {since} may have raised no signal."
            case "responder":
                return f"Signals since {since} may have caused no rollback."
            case "lake":
                return f"It is not known whether harm since {since} was noticed."


class LinkHealth(msgspec.Struct, frozen=True):
    """One link of the chain. For the rules, it describes the flag that is furthest behind."""

    link: LinkName
    through: datetime
    is_late: bool


class FlagGuard(msgspec.Struct, frozen=True):
    """How far one flag is guarded."""

    guarded_through: datetime | None = None
    """Events before this time have passed all links; null if the flag's rules are not known to be evaluated."""
    problem: PipelineProblem | None = None
    """The cause, if that time is too old."""
    rule_error: str = ""
    """The cause and the fix while a rule of the flag fails."""
    is_loading: bool = False
    """Whether its rules are loading its history. They signal only outages and severe issues meanwhile."""

    @property
    def is_active(self) -> bool:
        """Whether the flag's rules were just evaluated, and their signals would be acted on."""
        return self.guarded_through is not None and not (self.problem or self.rule_error or self.is_loading)


class PipelineHealth(msgspec.Struct, frozen=True):
    """All links, flags, workers and partitions."""

    status: HealthStatus = "unknown"
    """That of `problem`, or else that of the worst partition."""
    problem: PipelineProblem | None = None
    """The first of `problems`."""
    workers: Sequence[WorkerHealth] = ()
    partitions: Sequence[PartitionHealth] = ()
    problems: Sequence[PipelineProblem] = ()
    """The problems of all flags come before those of one flag."""
    links: Sequence[LinkHealth] = ()
    flags: Mapping[str, FlagGuard] = {}
    """The flags with rollback rules."""
    warnings: Sequence[PipelineProblem] = ()
    """Silent variations that may have no users. Their flags still count as guarded."""

    @property
    def complete_through(self) -> datetime | None:
        """The lake has all events that were published before this time; None if no worker has reported."""
        if not self.partitions:
            return None
        relays = [link.through for link in self.links if link.link == "relay"]
        return min([*relays, *(partition.complete_through for partition in self.partitions)])

    def guard_of(self, flag_key: str) -> FlagGuard:
        """Return how far a flag is guarded. A flag without rules still has the problems of the other links."""
        problem = next((problem for problem in self.problems if problem.affects(flag_key)), None)
        return self.flags.get(flag_key, FlagGuard(problem=problem))

    def hold_of(self, flag_key: str) -> PipelineProblem | None:
        """Return why a flag's automatic steps wait. An invalid source file may feed any flag, so it holds them all."""
        invalid_files = next((problem for problem in self.problems if not problem.is_outage), None)
        return self.guard_of(flag_key).problem or invalid_files
