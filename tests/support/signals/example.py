"""An example of a rollback signal."""

from signals.incidents import with_incident_id
from signals.signal import Evidence, OffsetRange, Signal, SignalScope, signal_id

DAY = 86_400_000_000
NOON = 20_500 * DAY + DAY // 2
_RAISED = Signal(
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
SIGNAL = with_incident_id(_RAISED, [])


def signal_at(minute, ended=None, **fields):
    """Return a signal as a rule raises it, without an incident. Its times are minutes after noon."""
    times = {"time": NOON + minute * 60_000_000, "ended": None if ended is None else NOON + ended * 60_000_000}
    signal = _RAISED.model_copy(update=times | fields)
    return signal.model_copy(update={"id": signal_id(signal.scope, signal.time)})
