"""What has been done about an incident, and whether it needs a person. Pure."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from contracts.durations import HOUR, Instant
from contracts.times import to_microseconds
from signals.incidents import Incident, is_gap
from signals.responses import LateRequests, RollbackEvent, RollbackRecord
from signals.signal import Signal
from signals.store import IssueReview


@dataclass(frozen=True, slots=True)
class IncidentStatus:
    """An incident with the lake's acknowledgements and rollbacks, which are both by signal ID."""

    incident: Incident
    reviews: Mapping[str, IssueReview] = field(default_factory=dict)
    rollbacks: Mapping[str, RollbackRecord] = field(default_factory=dict)

    @property
    def rollback(self) -> RollbackRecord | None:
        """The newest rollback for any of its signals, unless a severe signal has followed it."""
        signals = self.incident.signals
        records = [self.rollbacks[signal.id] for signal in signals if signal.id in self.rollbacks]
        newest = max(records, key=lambda record: record.status_at, default=None)
        if newest is None:
            return None
        later = [signal for signal in signals if signal.time > to_microseconds(newest.status_at)]
        return None if any(signal.severity == "severe" for signal in later) else newest

    @property
    def history(self) -> list[RollbackEvent]:
        """Each stop and relapse, oldest first. Signals that share a rollback have the same events."""
        records = [self.rollbacks[signal.id] for signal in self.incident.signals if signal.id in self.rollbacks]
        return sorted({event for record in records for event in record.events}, key=lambda event: event.at)

    @property
    def changed_at(self) -> Instant:
        """The time of the last stop or relapse; 0 if there was none."""
        return max((to_microseconds(event.at) for event in self.history), default=0)

    @property
    def own_reviews(self) -> list[IssueReview]:
        return [self.reviews[signal.id] for signal in self.incident.signals if signal.id in self.reviews]

    @property
    def unacknowledged(self) -> list[Signal]:
        """Its signals that block the release until someone acknowledges them."""
        return [review.signal for review in self.own_reviews if review.acknowledgement is None]

    def needs_attention(self, now: Instant) -> bool:
        """Return whether it is not over or awaits an acknowledgement, and no verified rollback has stopped it."""
        return any(self._is_unsettled(signal, now) for signal in self.incident.signals if not self.is_stopped(signal))

    def is_stopped(self, signal: Signal) -> bool:
        """Return whether a verified rollback has stopped the harm of one of its signals."""
        rollback = self.rollback
        return rollback is not None and rollback.has_stopped(signal)

    def with_traffic(self, requests_since: Callable[[Instant], LateRequests], now: Instant) -> Self:
        """Compare its rollback with the last hour's traffic while a signal is open. Later traffic is a restart."""
        rollback = self.rollback
        if rollback is None or not any(signal.is_open(now) for signal in self.incident.signals):
            return self
        judged = rollback.with_traffic(lambda since: requests_since(max(since, now - HOUR)))
        return replace(self, rollbacks={**self.rollbacks, judged.signal_id: judged})

    def _is_unsettled(self, signal: Signal, now: Instant) -> bool:
        if review := self.reviews.get(signal.id):
            return review.acknowledgement is None or signal.is_open(now)
        return not is_gap(signal.ended, now)


def by_attention(statuses: Iterable[IncidentStatus], now: Instant) -> list[IncidentStatus]:
    """Sort incidents for a list: those that need attention first, and within both groups the newest first."""
    return sorted(statuses, key=lambda status: (status.needs_attention(now), status.incident.time), reverse=True)
