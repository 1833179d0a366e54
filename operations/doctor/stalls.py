"""Checks that a canary still gets units. Without them it shows nothing, however healthy its old events are."""

from collections.abc import Iterator
from typing import Final

from contracts.durations import DAY
from contracts.text.formatting import duration
from operations.doctor.findings import CheckResult, DoctorFinding, NotChecked
from operations.doctor.sample import FlagSample

MAX_PAUSE: Final = DAY
"""A canary without a unit for this long has stalled. A shorter pause may be a night."""


def check_canary_traffic(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that a candidate has had a unit in the last day of the state `canary`."""
    contract = flag.contract
    now = flag.topics.now
    topic = flag.topics.exposures
    if contract.state_at(now) != "canary" or not topic.is_read_to_end:
        return

    canary_began_at = max(since for _, since in contract.states if since <= now)
    candidate_times = [event.time for event in flag.exposures if event.variation in contract.candidates]
    last_unit_at = max([canary_began_at, *candidate_times])
    if now - last_unit_at < MAX_PAUSE:
        return

    quiet_since = max(last_unit_at, topic.complete_since)  # the sample says nothing about the time before it
    if now - quiet_since < MAX_PAUSE:
        yield NotChecked("whether its canary gets units, as the sample has none; run: evidence doctor --since 25h")
        return
    at_least = "at least " if quiet_since > last_unit_at else ""
    other_units = len({event.unit for event in flag.exposures if event.time > quiet_since})
    meanwhile = f"the other variations had {other_units:,}" if other_units else "nor has any other variation"
    yield DoctorFinding(
        "stalled_canary", f"the canary has had no unit for {at_least}{duration(now - quiet_since)}; {meanwhile}."
    )
