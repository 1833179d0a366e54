"""Checks event times: local time labelled as UTC, wrong clocks, seconds in place of milliseconds."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np

from contracts.durations import MINUTE
from contracts.flags import ALLOWED_EARLINESS
from contracts.formatting import count_of, duration
from contracts.times import format_time
from operations.doctor.findings import CheckResult, DoctorFinding, FindingDetail, PassedCheck, SampleShare
from operations.doctor.sample import FlagSample, SampledEvent, SampledRefusal, SampledTopic, TopicsSample
from sinks.formats.arrays import Booleans, Integers

HALF_HOUR: Final = 30 * MINUTE

MAX_AHEAD: Final = MINUTE  # nothing is sent before it happens, and synchronised clocks differ by less than a second
MAX_BEHIND: Final = 2 * MINUTE  # services publish exposures within seconds
ZONE_TOLERANCE: Final = 2 * MINUTE  # the maximum difference between a clock offset and a time zone's offset
MAX_SKEW_SPREAD: Final = MINUTE // 4
"""Delays of events count as constant if they are this close to their median.

A clock that is behind makes all events seem equally delayed, whereas real publishing delays vary.
"""

# A clock is reported as behind only if at least this number and this share of the delayed events have the same delay.
MIN_AGREEING_EVENTS: Final = 20
MIN_AGREEING_SHARE: Final = 0.8

_ZONES: Final = frozenset(range(-24, 29)) - {0}  # UTC-12 to UTC+14, in half hours
_UNITS: Final = {"seconds": 1, "milliseconds": 10**3, "microseconds": 10**6, "nanoseconds": 10**9}
_YEAR_2000: Final = 946_684_800  # Unix seconds
_YEAR_2100: Final = 4_102_444_800
_TITLES: Final = {
    "local_time_as_utc": "Event times are local time, but are labelled as UTC.",
    "clock_skew": "Event times come from a wrong clock.",
}


def check_clocks(sample: TopicsSample) -> Iterator[CheckResult]:
    """Compare event times with record times, and record times with this machine's clock."""
    exposed = {(event.flag, unit): event.time for flag in sample.flags for unit, event in flag.first_exposures.items()}
    details_by_finding = defaultdict[str, list[FindingDetail]](list)
    for topic in sample.topics:
        for finding, detail in _wrong_clocks(topic, exposed, sample.now):
            details_by_finding[finding].append(detail)
    for finding, details in details_by_finding.items():
        yield DoctorFinding(finding, _TITLES[finding], details)
    if not details_by_finding:
        for flag in sample.flags:
            yield from _check_order(flag)
        if total := sum(len(topic.accepted) for topic in sample.topics):
            yield PassedCheck(
                f"event times agree with the clocks of Kafka and of this machine ({count_of(total, 'event')})"
            )


def _wrong_clocks(
    topic: SampledTopic, exposed: Mapping[tuple[str, str], int], now: int
) -> Iterator[tuple[str, FindingDetail]]:
    """Yield a finding ID and a detail for each time zone or wrong clock that explains errors in the event times."""
    # Skip records whose Kafka timestamp has the wrong time unit, since event times cannot be compared with it.
    events = [event for event in topic.accepted if _time_unit(event.sent) == "microseconds"]
    if not events:
        return
    offset = _clock_offsets(events, None if topic.kind == "exposure" else exposed, now)

    def share_of(chosen: Booleans) -> SampleShare:
        return SampleShare(int(chosen.sum()), len(events))

    def describe(finding: str, chosen: Booleans, problem: str) -> tuple[str, FindingDetail]:
        return finding, FindingDetail(
            f"{topic.name}: {share_of(chosen)} events are {problem}", events[chosen.argmax()].position
        )

    # Look for many events with the same timestamp. Events without a flag are exempt, since a daily export may give them
    # all the same time.
    [(moment, count)] = Counter(event.time for event in events if event.flag).most_common(1) or [(0, 0)]
    sent = [event.sent for event in events if event.time == moment]
    if count >= max(MIN_AGREEING_EVENTS, MIN_AGREEING_SHARE * len(events)) and max(sent) - min(sent) > ZONE_TOLERANCE:
        stuck = np.array([event.time == moment for event in events])
        yield describe(
            "clock_skew", stuck, f"dated at the same moment, {format_time(moment)}, but were sent one after the other"
        )
        return

    half_hours = np.rint(offset / HALF_HOUR).astype(np.int64)
    is_near = np.abs(offset - half_hours * HALF_HOUR) <= ZONE_TOLERANCE
    unexplained = np.ones(len(events), np.bool_)
    for zone in sorted(_ZONES.intersection(half_hours[is_near].tolist())):
        in_zone = half_hours == zone
        exact = share_of(in_zone & is_near)
        if (
            exact.matters
            and exact.part >= MIN_AGREEING_SHARE * in_zone.sum()
            and (zone > 0 or exact.part >= MIN_AGREEING_EVENTS)
        ):
            name = f"UTC{'+' if zone > 0 else '-'}{abs(zone) // 2}{':30' if zone % 2 else ''}"
            yield describe(
                "local_time_as_utc", in_zone & is_near, f"{_describe_offset(zone * HALF_HOUR)}: local time of {name}"
            )
            unexplained &= ~in_zone

    ahead = unexplained & (offset > MAX_AHEAD)
    behind = unexplained & (offset < -MAX_BEHIND)
    if share_of(ahead).matters:
        yield describe("clock_skew", ahead, _describe_offset(float(np.median(offset[ahead]))))
    if behind.any():
        steady = behind & (np.abs(offset - np.median(offset[behind])) <= MAX_SKEW_SPREAD)
        if share_of(steady).matters and steady.sum() >= max(MIN_AGREEING_EVENTS, MIN_AGREEING_SHARE * behind.sum()):
            yield describe("clock_skew", steady, f"always {_describe_offset(float(np.median(offset[steady])))}")


def _clock_offsets(events: Sequence[SampledEvent], exposed: Mapping[tuple[str, str], int] | None, now: int) -> Integers:
    """Estimate how far each event's timestamp is ahead of the true time, in µs.

    Exposures are published at once, but outcomes may be published hours later on purpose. So an outcome's timestamp
    counts as too early only if it precedes the unit's exposure. `exposed` has the times of these exposures.
    """
    time, sent = (np.array([getattr(event, name) for event in events]) for name in ("time", "sent"))
    offset: Integers = time - sent
    # A Kafka timestamp in the future is itself from a fast clock. Estimate that clock's error from the newest record.
    offset[sent > now + MAX_AHEAD] += sent.max() - now
    if exposed is not None:
        follows = time >= [exposed.get((event.flag, event.unit), 0) for event in events]
        offset[follows] = offset[follows].clip(0)
    return offset


def _check_order(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that units are exposed before their outcomes."""
    outcomes = [event for event in flag.outcomes if event.unit in flag.first_exposures]
    early = [event for event in outcomes if event.time < flag.first_exposures[event.unit].time - ALLOWED_EARLINESS]
    # Before the sample, the unit may have had another exposure, to which the outcome belongs.
    known_since = flag.topics.exposures.begins + flag.contract.window_us
    share = SampleShare(len(early), len(outcomes))
    if share.matters and (
        share.part >= MIN_AGREEING_SHARE * share.total or all(event.time >= known_since for event in early)
    ):
        ahead = float(np.median([flag.first_exposures[event.unit].time - event.time for event in early]))
        summary = f"{flag.contract.flag_key}: {share} outcomes are from before their exposure."
        yield DoctorFinding(
            "outcomes_before_exposures", summary, [FindingDetail(f"usually by {duration(ahead)}", early[0].position)]
        )


def wrong_time_unit(refused: SampledRefusal) -> str | None:
    """Return what is wrong with the time of a refused record if it is in the wrong unit."""
    if refused.timestamp is None:
        unit = _time_unit(refused.sent)
        return None if unit in {None, "milliseconds"} else f"the time of the Kafka record is in {unit}"
    if isinstance(refused.timestamp, str) and refused.timestamp.startswith("1970-01-"):
        return "timestamp is in January 1970: seconds were taken for milliseconds"
    return None


def _time_unit(number: float) -> str | None:
    """Return the time unit that makes `number` a Unix timestamp between 2000 and 2100; None if no unit does."""
    return next((unit for unit, size in _UNITS.items() if _YEAR_2000 * size <= number < _YEAR_2100 * size), None)


def _describe_offset(offset: float) -> str:
    """Return `2 hours ahead` or `7.5 minutes behind`."""
    return f"{duration(abs(offset))} {'ahead' if offset > 0 else 'behind'}"
