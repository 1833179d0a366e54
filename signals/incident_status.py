"""What has been done about an incident, and whether it needs a person. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from contracts.durations import Instant
from contracts.releases.steps import Step
from contracts.times import to_microseconds
from signals.incidents import Incident, is_gap
from signals.responses import RollbackRecord
from signals.signal import Signal
from signals.store import IssueReview
from signals.stories.spans import IncidentTraffic
from signals.stories.story import Story


@dataclass(frozen=True)
class IncidentStatus:
    """An incident with the acknowledgements and its flag's rollbacks, which are both by signal ID."""

    incident: Incident
    reviews: Mapping[str, IssueReview] = field(default_factory=dict)
    rollbacks: Mapping[str, RollbackRecord] = field(default_factory=dict)
    steps: Sequence[Step] = ()
    traffic: IncidentTraffic | None = None
    """These two are as in `Story`."""

    @cached_property
    def story(self) -> Story:
        return Story(self.incident, self.rollbacks, self.steps, self.traffic)

    @cached_property
    def rollback(self) -> RollbackRecord | None:
        """The newest rollback for any of its signals, as the traffic shows it, unless a severe signal has followed."""
        newest = self.story.rollback
        if newest is None:
            return None
        later = [signal for signal in self.incident.signals if signal.time > to_microseconds(newest.status_at)]
        return None if any(signal.severity == "severe" for signal in later) else newest

    @property
    def own_reviews(self) -> list[IssueReview]:
        return [self.reviews[signal.id] for signal in self.incident.signals if signal.id in self.reviews]

    @property
    def unacknowledged(self) -> list[Signal]:
        """Its signals that block the release until someone acknowledges them."""
        return [review.signal for review in self.own_reviews if review.acknowledgement is None]

    def needs_attention(self, now: Instant) -> bool:
        """Return whether it is unsettled, or has a severe issue that awaits an acknowledgement."""
        return self.is_unsettled(now) or any(signal.is_severe_issue for signal in self.unacknowledged)

    def is_unsettled(self, now: Instant) -> bool:
        """Return whether it is not over or awaits an acknowledgement, and no verified rollback has stopped it."""
        return any(self._is_unsettled(signal, now) for signal in self.incident.signals if not self.is_stopped(signal))

    def is_stopped(self, signal: Signal) -> bool:
        """Return whether a verified rollback has stopped the harm of one of its signals."""
        rollback = self.rollback
        return rollback is not None and rollback.has_stopped(signal)

    def _is_unsettled(self, signal: Signal, now: Instant) -> bool:
        if review := self.reviews.get(signal.id):
            return review.acknowledgement is None or signal.is_open(now)
        return not is_gap(signal.ended, now)


def by_attention(statuses: Iterable[IncidentStatus], now: Instant) -> list[IncidentStatus]:
    """Sort incidents for a list: the unsettled, then others that need attention, then the rest; the newest first."""

    def urgency(status: IncidentStatus) -> tuple[bool, bool, Instant]:
        return status.is_unsettled(now), status.needs_attention(now), status.incident.time

    return sorted(statuses, key=urgency, reverse=True)
