"""What has been done about an incident, and whether it needs a person. Pure."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Self

import msgspec

from contracts.durations import HOUR, Instant
from contracts.times import to_microseconds
from signals.incidents import Incident, is_gap
from signals.responses import UNDONE, RollbackRecord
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

    def with_traffic(self, has_exposure: Callable[[Instant], bool], now: Instant) -> Self:
        """Count a verified rollback as failed if a signal is open, and the variation has had an exposure since.

        `has_exposure` says whether the lake has one from a time on. Only the last hour counts.
        """
        rollback = self.rollback
        is_open = any(signal.is_open(now) for signal in self.incident.signals)
        if not is_open or rollback is None or rollback.status != "rolled_back":
            return self
        if not has_exposure(max(to_microseconds(rollback.status_at), now - HOUR)):
            return self

        undone = msgspec.structs.replace(rollback, status="still_exposed", detail=f"It was verified, but {UNDONE}.")
        return replace(self, rollbacks={**self.rollbacks, undone.signal_id: undone})

    def _is_unsettled(self, signal: Signal, now: Instant) -> bool:
        if review := self.reviews.get(signal.id):
            return review.acknowledgement is None or signal.is_open(now)
        return not is_gap(signal.ended, now)


def by_attention(statuses: Iterable[IncidentStatus], now: Instant) -> list[IncidentStatus]:
    """Sort incidents for a list: those that need attention first, and within both groups the newest first."""
    return sorted(statuses, key=lambda status: (status.needs_attention(now), status.incident.time), reverse=True)
