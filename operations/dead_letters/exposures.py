"""Explains a dead letter with the reason `no_exposure`: its unit's exposure is missing, or has a distant time."""

from typing import Final

from contracts.dead_letters import DeadLetter
from contracts.formatting import duration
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


def describe_nearest_exposure(lake: str, letter: DeadLetter) -> str | None:
    """Say when the letter's unit was exposed; None if the lake lacks the record. Raises the errors of `connect`."""
    position = [letter.generation, letter.topic, letter.partition, letter.offset]
    with read_with_retries(
        lake, lambda views: views.execute(_NEAREST_EXPOSURE, position).fetchone(), flag=letter.flag, flag_views=False
    ) as times:
        if times is None:
            return None
    happened_at, exposed_at = times
    if exposed_at is None:
        return "The lake has no exposure of its unit. Check that both events have the same unitId and flagKey."

    distance = f"{duration(abs(happened_at - exposed_at))} {'before' if exposed_at <= happened_at else 'after'}"
    return (
        f"Its unit's nearest exposure is dated {format_time(exposed_at)}, {distance} this record. "
        "Check both timestamps; an event without a timestamp gets the time at which it was published."
    )
