"""An example of a rollback signal."""

from signals.signal import Evidence, OffsetRange, Signal, SignalScope, signal_id

DAY = 86_400_000_000
NOON = 20_500 * DAY + DAY // 2
SIGNAL = Signal(
    id=signal_id(SignalScope("route", "fallbacks", "candidate", None), NOON),
    flag_key="route",
    rule="fallbacks",
    kind="fallbacks",
    variation="candidate",
    time=NOON,
    severity="severe",
    summary="9 % of 1,000 units got a fallback",
    evidence=Evidence(
        since=NOON - 900_000_000,
        until=NOON,
        numbers={"units": 1000},
        offsets=(OffsetRange(topic="exposures", partition=0, first=1, last=9),),
    ),
)
