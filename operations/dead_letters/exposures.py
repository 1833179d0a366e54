"""Explains a dead letter with the reason `no_exposure`: its unit's exposure is missing, or has a distant time."""

import math
from typing import Final, NamedTuple

from contracts.dead_letters import DeadLetter
from contracts.durations import HOUR, Instant
from contracts.flags import MAX_CLOCK_ERROR
from contracts.text.formatting import duration
from contracts.times import format_time
from unit_metrics.views import read_with_retries

_NEAREST_EXPOSURE: Final = """
    SELECT epoch_us(letter.event_time) AS happened_at, epoch_us(exposure.event_time) AS exposed_at
    FROM unjoined AS letter
    LEFT JOIN (FROM source.records WHERE kind = 'exposure') AS exposure USING (flag_key, unit_id)
    WHERE letter.generation = ? AND letter.topic = ? AND letter.partition = ? AND letter."offset" = ?
    ORDER BY abs(happened_at - exposed_at)
    LIMIT 1
"""


class ExposureGap(NamedTuple):
    """The time of an event without an exposure, and the time of its unit's nearest exposure, in µs."""

    happened_at: Instant
    exposed_at: Instant | None

    @property
    def hours_behind(self) -> int | None:
        """The error of a clock in a wrong time zone that would explain the gap; None if there is no such zone.

        For example, an outcome that precedes its exposure by 4 hours and 50 minutes needs a shift of 5 hours.
        """
        if self.exposed_at is None:
            return None
        hours = math.ceil((self.exposed_at - self.happened_at) / HOUR)
        return hours if 0 < hours * HOUR <= MAX_CLOCK_ERROR else None

    def describe(self) -> str:
        if self.exposed_at is None:
            return "The lake has no exposure of its unit. Check that both events have the same unitId and flagKey."

        distance = duration(abs(self.happened_at - self.exposed_at))
        direction = "before" if self.exposed_at <= self.happened_at else "after"
        return (
            f"Its unit's nearest exposure is dated {format_time(self.exposed_at)}, {distance} {direction} this record. "
            "Check both timestamps; an event without a timestamp gets the time at which it was published."
        )


def find_exposure_gap(lake: str, letter: DeadLetter) -> ExposureGap | None:
    """Return when the letter's unit was exposed; None if the lake lacks the record. Raises the errors of `connect`."""
    position = [letter.generation, letter.topic, letter.partition, letter.offset]
    with read_with_retries(
        lake, lambda views: views.execute(_NEAREST_EXPOSURE, position).fetchone(), flag=letter.flag, flag_views=False
    ) as times:
        return None if times is None else ExposureGap(*times)
