"""Checks event times: local time labelled as UTC, wrong clocks, seconds in place of milliseconds."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import MINUTE, Instant
from contracts.flags import ALLOWED_EARLINESS
from contracts.text.formatting import count_of, duration
from contracts.times import format_time
from operations.doctor.findings import CheckResult, DoctorFinding, FindingDetail, NotChecked, PassedCheck, SampleShare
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


class _ClockError(NamedTuple):
    """A cause of wrong event times in one topic."""

    finding_id: str
    is_affected: Booleans
    """For each event: whether this cause explains its time."""
    problem: str


def check_clocks(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report wrong clocks and time zones, by comparing event times with Kafka's timestamps and with our clock.

    If the clocks are right, also check that outcomes fall into the metric windows of their exposures.
    """
    exposure_times = {
        (event.flag, unit): event.time for flag in sample.flags for unit, event in flag.first_exposures.items()
    }
    details_by_finding = defaultdict[str, list[FindingDetail]](list)
    for topic in sample.topics:
        for finding, detail in _wrong_clocks(topic, exposure_times, sample.now):
            details_by_finding[finding].append(detail)
    for finding, details in details_by_finding.items():
        yield DoctorFinding(finding, _TITLES[finding], details)
    if not details_by_finding:
        for flag in sample.flags:
            yield from _check_order(flag)
            yield from _check_windows(flag)
        yield from _confirm_clocks(sample)


def _confirm_clocks(sample: TopicsSample) -> Iterator[CheckResult]:
    """Pass the event times, unless most exposures are old. That may be a backfill, or a wrong timestamp."""
    delays = [event.record_time - event.time for event in sample.exposures.accepted]
    if delays and (delay := float(np.median(delays))) > MAX_BEHIND:
        yield NotChecked(f"whether event times are right: exposures are dated {duration(delay)} before they were sent")
    elif event_count := sum(len(topic.accepted) for topic in sample.topics):
        events = count_of(event_count, "event")
        yield PassedCheck(f"event times agree with the clocks of Kafka and of this machine ({events})")


def _wrong_clocks(
    topic: SampledTopic, exposure_times: Mapping[tuple[str, str], int], now: Instant
) -> Iterator[tuple[str, FindingDetail]]:
    """Yield a finding ID and a detail for each time zone or wrong clock that explains errors in the event times."""
    # Skip records whose Kafka timestamp has the wrong time unit, since event times cannot be compared with it.
    events = [event for event in topic.accepted if _time_unit(event.record_time) == "microseconds"]
    if not events:
        return
    offsets = _clock_offsets(events, None if topic.kind == "exposure" else exposure_times, now)

    stuck_clock = _find_stuck_clock(events)
    errors = [stuck_clock] if stuck_clock else [*_find_shifted_clocks(offsets)]

    for finding, is_affected, problem in errors:
        text = f"{topic.name}: {_share_of(is_affected).of('event', 'are')} {problem}"
        yield finding, FindingDetail(text, events[is_affected.argmax()].position)


def _find_stuck_clock(events: Sequence[SampledEvent]) -> _ClockError | None:
    """Return an error if most events have the same event time, although they were sent minutes apart.

    Events without a flag cannot cause it, since a daily export may give them all the same time.
    """
    time_counts = Counter(event.time for event in events if event.flag)
    if not time_counts:
        return None
    [(moment, count)] = time_counts.most_common(1)
    if count < max(MIN_AGREEING_EVENTS, MIN_AGREEING_SHARE * len(events)):
        return None
    sent_times = [event.record_time for event in events if event.time == moment]
    if max(sent_times) - min(sent_times) <= ZONE_TOLERANCE:
        return None
    is_stuck = np.array([event.time == moment for event in events])
    problem = f"dated at the same moment, {format_time(moment)}, but were sent one after the other"
    return _ClockError("clock_skew", is_stuck, problem)


def _find_shifted_clocks(offsets: Integers) -> Iterator[_ClockError]:
    """Yield the errors that explain how far event times are ahead: first time zones, then fast and slow clocks.

    For example, events that are 2 hours ahead, give or take 2 minutes, have the local time of UTC+2.
    """
    half_hours = np.rint(offsets / HALF_HOUR).astype(np.int64)
    is_near_zone = np.abs(offsets - half_hours * HALF_HOUR) <= ZONE_TOLERANCE
    is_unexplained = np.ones(len(offsets), np.bool_)
    for zone in sorted(_ZONES.intersection(half_hours[is_near_zone].tolist())):
        is_in_zone = half_hours == zone  # the offset rounds to this zone
        exact = _share_of(is_in_zone & is_near_zone)
        is_consistent = exact.part >= MIN_AGREEING_SHARE * is_in_zone.sum()
        has_enough_events = zone > 0 or exact.part >= MIN_AGREEING_EVENTS  # a few events may just be delayed
        if exact.is_substantial and is_consistent and has_enough_events:
            problem = f"{_describe_offset(zone * HALF_HOUR)}: local time of {_zone_name(zone)}"
            yield _ClockError("local_time_as_utc", is_in_zone & is_near_zone, problem)
            is_unexplained &= ~is_in_zone

    is_ahead = is_unexplained & (offsets > MAX_AHEAD)
    if _share_of(is_ahead).is_substantial:
        yield _ClockError("clock_skew", is_ahead, _describe_offset(float(np.median(offsets[is_ahead]))))

    is_behind = is_unexplained & (offsets < -MAX_BEHIND)
    if is_behind.any():
        # A slow clock delays all events equally, whereas real publishing delays vary.
        is_steady = is_behind & (np.abs(offsets - np.median(offsets[is_behind])) <= MAX_SKEW_SPREAD)
        needed = max(MIN_AGREEING_EVENTS, MIN_AGREEING_SHARE * is_behind.sum())
        if _share_of(is_steady).is_substantial and is_steady.sum() >= needed:
            problem = f"always {_describe_offset(float(np.median(offsets[is_steady])))}"
            yield _ClockError("clock_skew", is_steady, problem)


def _share_of(is_affected: Booleans) -> SampleShare:
    return SampleShare(int(is_affected.sum()), len(is_affected))


def _zone_name(half_hours: int) -> str:
    """Return the name of a time zone, such as `UTC+5:30` for 11 half hours."""
    sign = "+" if half_hours > 0 else "-"
    minutes = ":30" if half_hours % 2 else ""
    return f"UTC{sign}{abs(half_hours) // 2}{minutes}"


def _clock_offsets(
    events: Sequence[SampledEvent], exposure_times: Mapping[tuple[str, str], int] | None, now: Instant
) -> Integers:
    """Estimate how far each event's timestamp is ahead of the true time, in µs.

    Exposures are published at once, but outcomes may be published hours later on purpose. So an outcome's timestamp
    counts as too early only if it precedes the unit's exposure. `exposure_times` has the times of these exposures.
    """
    event_times = np.array([event.time for event in events])
    record_times = np.array([event.record_time for event in events])
    offset: Integers = event_times - record_times
    # A Kafka timestamp in the future is itself from a fast clock. Estimate that clock's error from the newest record.
    offset[record_times > now + MAX_AHEAD] += record_times.max() - now
    if exposure_times is not None:
        is_after_exposure = event_times >= [exposure_times.get((event.flag, event.unit), 0) for event in events]
        offset[is_after_exposure] = offset[is_after_exposure].clip(0)
    return offset


def _check_order(flag: FlagSample) -> Iterator[CheckResult]:
    """Report outcomes whose event time is before their unit's first exposure."""
    # The sample of outcomes may reach further back than that of exposures, to earlier visits of the same units.
    comparable = (event for event in flag.outcomes if flag.topics.exposures.has_all_since(event.record_time))
    outcomes = [event for event in comparable if event.unit in flag.first_exposures]
    early = [event for event in outcomes if event.time < flag.first_exposures[event.unit].time - ALLOWED_EARLINESS]
    # Before the sample, the unit may have had another exposure, to which the outcome belongs.
    known_since = flag.topics.exposures.complete_since + flag.contract.window_us
    share = SampleShare(len(early), len(outcomes))
    are_most_early = share.part >= MIN_AGREEING_SHARE * share.total
    are_certainly_early = all(event.time >= known_since for event in early)
    if share.is_substantial and (are_most_early or are_certainly_early):
        ahead = float(np.median([flag.first_exposures[event.unit].time - event.time for event in early]))
        summary = f"{flag.contract.flag_key}: {share.of('outcome', 'are')} from before their exposure."
        yield DoctorFinding(
            "outcomes_before_exposures", summary, [FindingDetail(f"usually by {duration(ahead)}", early[0].position)]
        )


def _check_windows(flag: FlagSample) -> Iterator[CheckResult]:
    """Report if most outcomes come after the metric window of their unit's last exposure."""
    # Of units that were exposed before the sample of outcomes begins, the sample has only the slowest outcomes.
    exposures = [event for event in flag.exposures if event.record_time >= flag.topics.outcomes.complete_since]
    exposed_at = {event.unit: event.time for event in exposures}
    outcomes = [event for event in flag.outcomes if event.unit in exposed_at]
    window = flag.contract.window.maximum
    outside = [event for event in outcomes if event.time >= exposed_at[event.unit] + window]
    if flag.topics.exposures.is_read_to_end and outside and len(outside) >= MIN_AGREEING_SHARE * len(outcomes):
        age = float(np.median([event.time - exposed_at[event.unit] for event in outside]))
        share = SampleShare(len(outside), len(outcomes))
        summary = f"{flag.contract.flag_key}: {share.of('outcome', 'are')} from after their metric window."
        detail = f"their exposures are usually {duration(age)} older, but the window is {duration(window)}"
        yield DoctorFinding("outcomes_after_windows", summary, [FindingDetail(detail, outside[0].position)])


def wrong_time_unit(refused: SampledRefusal) -> str | None:
    """Describe the problem if a refused record's time is in the wrong unit, such as seconds; otherwise None."""
    if refused.timestamp is None:
        unit = _time_unit(refused.record_time)
        # Without a timestamp, an event gets its Kafka record's time, which must be in milliseconds.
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
