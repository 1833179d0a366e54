"""Checks flag by flag whether its variations can be compared: missing events, failed calls, switches, the split.

A sample has a beginning and an end, so it may hold an event without its partner. Where that cannot be excluded, only
the variations are compared with each other, since the edges cut off as much from each.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from contracts.durations import HOUR
from contracts.figures import percent
from operations.doctor.findings import Detail, Finding, Fine, NotChecked, Result, Share
from operations.doctor.requests import last_attempts
from operations.doctor.sample import FlagSample, SampledEvent
from operations.doctor.units import shared_id, written_otherwise
from readout.statistics import differ, split_p_value

CHANCE: Final = 1e-6  # at which variations would differ so much, or all units be in one, before that is a fault
LEAST_UNITS: Final = 100  # units of a flag before its variations are compared
LEAST_DIFFERENCE: Final = 0.05
"""Smaller differences may come from the edges of the sample. Finding them is the readout's job."""

LEAST_MISSING: Final = 0.05
"""Of units with outcomes, and at least ten: a few were exposed before their service published exposures."""

LEAST_RENAMED: Final = 5
"""Units with another ID in outcomes than in exposures, and at least half of those that seem to have no exposure."""

SILENT_UNITS: Final = 300
"""So many exposed units without any outcome are not chance, even if only 2% usually have one."""

Parts = Mapping[str, Share]
"""A part of the units of each variation."""


def check_variations(flag: FlagSample) -> Iterator[Result]:
    """Run the checks of this module; one cause is reported once."""
    exposures = _check_exposures(flag) if flag.outcomes else None
    if exposures is not None:
        yield exposures
    if flag.first and shared_id(flag.exposures) is None:
        yield _check_switches(flag)
    refused = sum(refused.flag == flag.contract.flag_key for refused in flag.topics.exposures.refused)
    is_missing = isinstance(exposures, Finding)
    is_lost = is_missing or Share(refused, len(flag.exposures)).matters
    single = None if is_lost else _check_single(flag)
    if single is not None:
        yield single
    if len(flag.first) < LEAST_UNITS:
        yield NotChecked(
            f"whether its variations differ: {len(flag.first)} units were exposed, {LEAST_UNITS} are needed"
        )
        return
    outcomes = flag.topics.outcomes
    by_unit = outcomes.unit_events and not flag.outcomes  # all may come from systems that do not know the flag
    never_match = is_missing and usual_delay(flag) == math.inf
    if flag.contract.fact_metrics and outcomes.records and not by_unit and not never_match:
        yield _check_outcomes(flag)
    yield _check_failures(flag)
    if is_lost:
        yield NotChecked("how its units are split, as exposures are missing or refused")
    elif len(flag.allocation) > 1 and single is None:
        yield _check_split(flag)


def check_early_traffic(flag: FlagSample) -> Iterator[Result]:
    """Check that no candidate is served while the release still awaits its first live state."""
    contract = flag.contract
    if contract.control is None or any(event.time >= contract.live_since for event in flag.exposures):
        return
    if early := [event for event in flag.exposures if event.variation in contract.candidates]:
        names = " and ".join(sorted({event.variation for event in early}))
        yield Finding("early_traffic", f"{len(early):,} exposures of {names} are from before the first live state.")


def _check_exposures(flag: FlagSample) -> Result:
    """Check that units with outcomes have exposures."""
    topic = flag.topics.exposures
    missing = {event.unit for event in flag.outcomes} - flag.first.keys() - {refused.unit for refused in topic.refused}
    # An outcome may come late for the window of its exposure, but not two windows later.
    certain = topic.begins + 2 * flag.contract.window_us if topic.complete else math.inf
    parts = by_variation(flag, (event for event in flag.outcomes if event.sent >= certain), missing)
    total = _total(parts)
    renamed = written_otherwise(missing, flag.first.keys())
    likely = topic.begins + usual_delay(flag)
    compared = by_variation(flag, (event for event in flag.outcomes if event.sent >= likely), missing)
    if len(renamed) >= max(LEAST_RENAMED, len(missing) / 2):
        unit, other = next(iter(renamed.items()))
        seen = f"units have other IDs in outcomes than in exposures, such as {unit} and {other}."
    elif 0 < total.some == total.of or total.some >= max(10, LEAST_MISSING * total.of):
        seen = f"{total} units with outcomes have no exposure."
    elif are_uneven(compared):
        parts, seen = compared, "the variations differ in how many units with outcomes have no exposure."
    elif total.of:
        return Fine(f"{total.rest} units with outcomes have an exposure")
    else:
        hours = 2 * flag.contract.window_us // HOUR + 1
        return NotChecked(f"whether all outcomes have an exposure; run: evidence doctor --since {hours}h")
    return Finding("outcomes_without_exposures", seen, _details(parts))


def _check_outcomes(flag: FlagSample) -> Result:
    """Check that exposed units have outcomes, in all variations alike."""
    topic = flag.topics.outcomes
    silent = flag.first.keys() - {event.unit for event in flag.outcomes} - {refused.unit for refused in topic.refused}
    exposures = [event for event in flag.first.values() if event.sent >= topic.begins]
    ended = [event for event in exposures if event.time + flag.contract.window_us <= flag.topics.now]
    # Units that were exposed shortly before the end may have their outcomes after it.
    settled = max((event.sent for event in topic.events), default=0) - usual_delay(flag)
    parts = by_variation(flag, (event for event in exposures if event.sent <= settled), silent)
    if topic.complete and len(ended) >= SILENT_UNITS and silent.issuperset(event.unit for event in ended):
        parts, seen = by_variation(flag, ended, silent), f"none of {len(ended):,} exposed units has an outcome."
    elif are_uneven(parts):
        seen = "the variations differ in how many exposed units have no outcome."
    elif parts:
        return Fine(f"outcomes were sent for {_total(parts).rest} exposed units, in all variations alike")
    else:
        hours = flag.contract.window_us // HOUR + 1
        return NotChecked(f"whether exposed units have outcomes; run: evidence doctor --since {hours}h")
    return Finding("exposures_without_outcomes", seen, _details(parts))


def usual_delay(flag: FlagSample) -> float:
    """Return a time (µs) in which nearly all units have their first outcome; infinite if none has one."""
    answers = {event.unit: event.sent for event in reversed(flag.outcomes) if event.unit in flag.first}
    delays = sorted(sent - flag.first[unit].sent for unit, sent in answers.items())
    return 2 * delays[len(delays) * 99 // 100] if delays else math.inf


def _check_failures(flag: FlagSample) -> Result:
    """Check that requests fail equally often in all variations."""
    failed = {event.unit for event in flag.exposures if event.fallback}
    failed |= {event.unit for event in last_attempts(flag.exposures) if event.failed}
    parts = by_variation(flag, flag.exposures, failed)
    if are_uneven(parts):
        what = "the variations differ in how many units had a failed call or a fallback."
        return Finding("failures_differ", what, _details(parts))
    total = _total(parts)
    return Fine(f"{total} units had a failed call or a fallback{', in all variations alike' if total.some else ''}")


def _check_switches(flag: FlagSample) -> Result:
    """Check that units keep their variation."""
    crossed = {event.unit: event.place for event in flag.exposures if event.crosses}  # an example by unit
    renamed = {event.unit: event.place for event in flag.outcomes if event.is_mismatched}
    switched = Share(len(crossed | renamed), len(flag.first))
    if not switched.matters:
        return Fine(f"{switched.rest} units keep their variation")
    seen = {"were exposed to two variations": crossed, "have an outcome that names another variation": renamed}
    details = [Detail(f"{len(units):,} {what}", next(iter(units.values()))) for what, units in seen.items() if units]
    return Finding("switched_variation", f"{switched} units change their variation.", details)


def _check_single(flag: FlagSample) -> Finding | None:
    """Check that the test exposes more than one variation."""
    units = _in_test(flag)
    if len(units) != 1 or not flag.contract.fact_metrics:
        return None
    [(name, count)] = units.items()
    expected = flag.allocation.get(name, 0) / sum(flag.allocation.values()) if flag.allocation else 0.5
    return None if expected**count > CHANCE else Finding("uneven_split", f"all {count:,} units are in {name}.")


def _check_split(flag: FlagSample) -> Result:
    """Check the split of the units against the allocation in the flag file."""
    units, whole = _in_test(flag), sum(flag.allocation.values())
    shares = {name: share / whole for name, share in flag.allocation.items()}
    total = sum(units[name] for name in shares)
    if total < LEAST_UNITS:
        return NotChecked(f"how its units are split: {total} were exposed in the state ab, {LEAST_UNITS} are needed")
    is_far = any(abs(units[name] / total - share) >= LEAST_DIFFERENCE * share for name, share in shares.items())
    if is_far and split_p_value([units[name] for name in shares], [*shares.values()], concentration=100) < CHANCE:
        details = [
            Detail(f"{name}: {Share(units[name], total)} units, {percent(share)} expected")
            for name, share in shares.items()
        ]
        return Finding("uneven_split", "the units are not split as the flag file says.", details)
    return Fine(f"{total:,} units are split as the flag file says")


def _in_test(flag: FlagSample) -> Counter[str]:
    """Count by variation the units that were first exposed in the state ab, for which the allocation is."""
    contract = flag.contract
    return Counter(
        event.variation for event in flag.first.values() if not contract.states or contract.state_at(event.time) == "ab"
    )


def by_variation(flag: FlagSample, events: Iterable[SampledEvent], counted: Collection[str]) -> Parts:
    """Return, by variation, how many of the events' units are among the counted ones."""
    units = defaultdict[str, set[str]](set)
    for event in events:
        variation = event.variation or flag.first.get(event.unit, event).variation  # events without a flag have none
        if variation and (not flag.allocation or variation in flag.allocation):
            units[variation].add(event.unit)
    return {name: Share(len(theirs.intersection(counted)), len(theirs)) for name, theirs in sorted(units.items())}


def are_uneven(parts: Parts) -> bool:
    """Return whether variations have different shares, beyond chance."""
    shares = [part.some / part.of for part in parts.values()]
    return max(shares, default=0) - min(shares, default=0) >= LEAST_DIFFERENCE and differ(
        [part.some for part in parts.values()], [part.of for part in parts.values()], CHANCE
    )


def _total(parts: Parts) -> Share:
    return Share(sum(part.some for part in parts.values()), sum(part.of for part in parts.values()))


def _details(parts: Parts) -> list[Detail]:
    return [Detail(f"{name}: {part} units") for name, part in parts.items()]
