"""What the tests of changed data find."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from typing import Final, Literal, Self

from contracts.durations import Instant
from signals.changed_data.watch import EventSource, WatchedField
from signals.signal import LOST_NAME_PREFIX, SCALE_PREFIX
from unit_metrics.kernel.spans import TimeSpan

ChangeKind = Literal["lost_field", "replaced_event", "scale", "impossible_latency"]

MIN_PAST_EVENTS: Final = 30
"""A test needs so many earlier events. If the last seven days have fewer, it looks further back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataChange:
    """A time in which some events differ from their past."""

    kind: ChangeKind
    watched: EventSource | WatchedField
    span: TimeSpan
    """From the first changed event to the last."""
    noticed_at: Instant
    """The time of the event that has completed the evidence."""
    is_over: bool
    """Whether later events are as before."""
    events: int
    """How many sampled events have changed."""
    variations: tuple[str, ...] = ()
    """Empty unless some variation is seen to be unchanged."""
    metrics: tuple[str, ...] = ()
    new_name: str | None = None

    usual: float = 0
    """The share of the earlier events that have a lost field."""
    changed: float = 0
    """That share during the change, or else the median of the changed values."""
    factor: float = 1
    """The change of unit that comes closest, such as 100 for cents."""
    has_flag: bool = True
    is_mixed: bool = False
    """Whether some events in the span have kept their scale, as during a slow rollout."""

    @property
    def source(self) -> EventSource:
        return self.watched.source if isinstance(self.watched, WatchedField) else self.watched

    @property
    def field(self) -> str:
        """Empty for a replaced event."""
        return self.watched.name if isinstance(self.watched, WatchedField) else ""

    @property
    def is_lost_name(self) -> bool:
        return self.kind in {"lost_field", "replaced_event"}

    @property
    def rule(self) -> str:
        """The `rule` of its signal, such as `field:task_done.solved`."""
        prefix = LOST_NAME_PREFIX if self.is_lost_name else SCALE_PREFIX
        return prefix + ".".join(filter(None, (self.source.title, self.field)))

    @property
    def answered_since(self) -> Instant:
        """From when an acknowledgement of its rule covers it. Quick calls are no change, so their answer lasts."""
        return 0 if self.kind == "impossible_latency" else self.span.since

    def ended(self) -> Self:
        return replace(self, is_over=True)


def choose_similar(old_name: str, names: Iterable[str]) -> str | None:
    """Return the name that is most similar to an old name; None if there is none."""
    return max(
        sorted(names), key=lambda name: SequenceMatcher(None, name.lower(), old_name.lower()).ratio(), default=None
    )
