"""Checks flag by flag whether its variations can be compared: missing events, failures, switches, the split.

A sample covers a limited time, so it may have an outcome without its exposure, or the reverse. If that is possible,
the checks only compare the variations with each other, since the sample's edges affect all variations equally.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import numpy as np

from contracts.metrics.intervals import ControlAndCandidate
from contracts.text.formatting import count_of, percent
from operations.doctor.findings import CheckResult, DoctorFinding, FindingDetail, NotChecked, PassedCheck, SampleShare
from operations.doctor.sample import MIN_SILENT_UNITS, FlagSample, SampledEvent
from operations.doctor.units import match_id_variants, shared_id
from readout.decide.proofs.traffic_split import find_ratio_mismatch
from readout.observe.traffic.splits import period_rows_of_times
from readout.statistics import proportions_differ
from unit_metrics.experiments.calendar import RECENT
from unit_metrics.experiments.experiment import DeclaredSplit
from unit_metrics.kernel.spans import ALL_TIME

SIGNIFICANCE_LEVEL: Final = 1e-6  # for differences between variations
MIN_UNITS: Final = 100  # a flag needs this many units before its variations are compared
MIN_DIFFERENCE: Final = 0.05
"""The smallest difference between the variations' shares that is reported.

A smaller difference may arise only because some of a unit's events are outside the sample. The readout, which has all
events, finds such differences.
"""

MIN_UNEXPOSED_SHARE: Final = 0.05
"""Missing exposures are reported if they affect this share of the units with outcomes, and at least ten units.

A few units may have been exposed before their service began to publish exposures.
"""

MIN_RENAMED_UNITS: Final = 5
"""The minimum for reporting that outcomes and exposures write unit IDs differently, as in `1` and `conv_1`.

This many of the units without an exposure, and at least half of them, must match an exposed ID in another format.
"""

SharesByVariation = Mapping[str, SampleShare]


def check_variations(flag: FlagSample) -> Iterator[CheckResult]:
    """Run the checks that compare a flag's variations. Skip a check if it would only repeat an earlier finding."""
    exposures_result = _check_exposures(flag) if flag.outcomes else None
    if exposures_result is not None:
        yield exposures_result
    if flag.first_exposures and shared_id(flag.exposures) is None:
        yield _check_switches(flag)
    refused_count = sum(refusal.flag == flag.contract.flag_key for refusal in flag.topics.exposures.refused)
    are_exposures_missing = isinstance(exposures_result, DoctorFinding)
    are_exposures_lost = are_exposures_missing or SampleShare(refused_count, len(flag.exposures)).is_substantial
    single_variation_result = None if are_exposures_lost else _check_single_variation(flag)
    if single_variation_result is not None:
        yield single_variation_result
    if len(flag.first_exposures) < MIN_UNITS:
        yield NotChecked(
            f"whether its variations differ: {count_of(len(flag.first_exposures), 'unit', 'were')} exposed, "
            f"{MIN_UNITS} are needed"
        )
        return
    outcomes = flag.topics.outcomes
    are_outcomes_flagless = flag.topics.without_flag["outcome"] and not flag.outcomes  # all may come without a flag
    outcomes_never_match = are_exposures_missing and usual_delay(flag) == math.inf
    if flag.contract.fact_metrics and outcomes.records and not are_outcomes_flagless and not outcomes_never_match:
        yield _check_outcomes(flag)
    yield _check_failures(flag)
    if are_exposures_lost:
        yield NotChecked("how its units are split, as exposures are missing or rejected")
    elif len(flag.allocation) > 1 and single_variation_result is None:
        yield _check_split(flag)


def check_early_traffic(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that no candidate is served while the release still awaits its first live state.

    Traffic that ended over a week ago needs no action. It may be from an earlier use of the flag's key.
    """
    contract = flag.contract
    if contract.control is None or any(event.time >= contract.live_since for event in flag.exposures):
        return

    early = [event for event in flag.exposures if event.variation in contract.candidates]
    if any(flag.topics.now - event.time < RECENT for event in early):
        names = " and ".join(sorted({event.variation for event in early}))
        yield DoctorFinding(
            "early_traffic", f"{count_of(len(early), 'exposure')} of {names} came before the first live state."
        )


def _check_exposures(flag: FlagSample) -> CheckResult:
    """Check that units with outcomes have exposures.

    It is a finding if the two kinds of event write IDs differently, if many units certainly lack an exposure, or if the
    variations differ in that share.
    """
    topic = flag.topics.exposures
    unexposed_units = (
        {event.unit for event in flag.outcomes}
        - flag.first_exposures.keys()
        - {refused.unit for refused in topic.refused}
    )
    # An outcome is assumed to be sent within two fact windows of its exposure.
    certain_since = topic.complete_since + 2 * flag.contract.window_us if topic.is_read_to_end else math.inf
    shares = shares_by_variation(
        flag, (event for event in flag.outcomes if event.record_time >= certain_since), unexposed_units
    )
    total = _sum_of_shares(shares)
    are_all_unexposed = 0 < total.part == total.total
    are_many_unexposed = total.part >= max(10, MIN_UNEXPOSED_SHARE * total.total)
    id_variants = match_id_variants(unexposed_units, flag.first_exposures.keys())
    # After this time an outcome's exposure is probably in the sample. That is enough to compare the variations.
    likely_since = topic.complete_since + usual_delay(flag)
    likely_shares = shares_by_variation(
        flag, (event for event in flag.outcomes if event.record_time >= likely_since), unexposed_units
    )
    if len(id_variants) >= max(MIN_RENAMED_UNITS, len(unexposed_units) / 2):
        unit, exposed_id = next(iter(id_variants.items()))
        summary = f"units have other IDs in outcomes than in exposures, such as {unit} and {exposed_id}."
    elif are_all_unexposed or are_many_unexposed:
        summary = f"{total} units with outcomes have no exposure."
    elif are_uneven(likely_shares):
        shares = likely_shares
        summary = "the variations differ in how many units with outcomes have no exposure."
    elif total.total:
        return PassedCheck(f"{total.complement.of('unit')} with outcomes had an exposure")
    else:
        last_sent_at = max(event.record_time for event in flag.outcomes)
        command = flag.topics.command_to_read(last_sent_at - 2 * flag.contract.window_us)
        return NotChecked(f"whether all outcomes have an exposure; run: {command}")
    return DoctorFinding("outcomes_without_exposures", summary, _share_details(shares))


def _check_outcomes(flag: FlagSample) -> CheckResult:
    """Check that exposed units have outcomes.

    It is a finding if none of at least 300 units has an outcome after its window has ended, or if the variations differ
    in the share of units without an outcome.
    """
    topic = flag.topics.outcomes
    units_without_outcome = (
        flag.first_exposures.keys()
        - {event.unit for event in flag.outcomes}
        - {refused.unit for refused in topic.refused}
    )
    # As in the readout, an unanswered request explains a missing outcome; `_check_failures` reports it.
    answered = {request.last_attempt.unit for request in flag.requests if request.is_answered}
    exposures = [event for event in flag.followed_in(topic) if event.unit in answered]
    ended_windows = [event for event in exposures if event.time + flag.contract.window_us <= flag.topics.now]
    # Leave out units that were exposed near the end of the sample, since their outcomes may be still to come.
    settled_until = max((event.record_time for event in topic.events), default=0) - usual_delay(flag)
    settled = [event for event in exposures if event.record_time <= settled_until]

    are_all_silent = units_without_outcome.issuperset(event.unit for event in ended_windows)
    if len(ended_windows) >= MIN_SILENT_UNITS and are_all_silent:
        shares = shares_by_variation(flag, ended_windows, units_without_outcome)
        summary = f"none of {len(ended_windows):,} exposed units has an outcome."
        return DoctorFinding("exposures_without_outcomes", summary, _share_details(shares))

    shares = shares_by_variation(flag, settled, units_without_outcome)
    if are_uneven(shares):
        summary = "the variations differ in how many exposed units have no outcome."
        return DoctorFinding("exposures_without_outcomes", summary, _share_details(shares))
    if shares:
        with_outcome = _sum_of_shares(shares).complement
        return PassedCheck(f"outcomes were sent for {with_outcome} exposed units, in all variations alike")
    return NotChecked(f"whether exposed units have outcomes; run: {flag.command_to_follow()}")


def usual_delay(flag: FlagSample) -> float:
    """Return twice the 99th percentile of the time to a unit's first outcome, in µs; infinite without outcomes."""
    first_outcomes = {
        event.unit: event.record_time for event in reversed(flag.outcomes) if event.unit in flag.first_exposures
    }
    delays = sorted(sent - flag.first_exposures[unit].record_time for unit, sent in first_outcomes.items())
    return 2 * delays[len(delays) * 99 // 100] if delays else math.inf


def _check_failures(flag: FlagSample) -> CheckResult:
    """Check that requests fail, are cancelled or fall back equally often in all variations."""
    failed = {request.last_attempt.unit for request in flag.requests if request.fallback or not request.is_answered}
    shares = shares_by_variation(flag, (request.last_attempt for request in flag.requests), failed)
    if are_uneven(shares):
        summary = "the variations differ in how many units had an unanswered request or a fallback."
        return DoctorFinding("failures_differ", summary, _share_details(shares))
    total = _sum_of_shares(shares)
    return PassedCheck(
        f"{total} units had an unanswered request or a fallback{', in all variations alike' if total.part else ''}"
    )


def _check_switches(flag: FlagSample) -> CheckResult:
    """Check that units keep their variation."""
    crossed = {event.unit: event.position for event in flag.exposures if event.crosses}  # an example by unit
    mismatched = {event.unit: event.position for event in flag.outcomes if event.is_mismatched}
    switched = SampleShare(len(crossed | mismatched), len(flag.first_exposures))
    if not switched.is_substantial:
        return PassedCheck(f"{switched.complement.of('unit', 'stay')} in one variation")
    examples_by_problem = {
        "got two variations": crossed,
        "had an outcome that names another variation": mismatched,
    }
    details = [
        FindingDetail(f"{count_of(len(units), 'unit')} {problem}", next(iter(units.values())))
        for problem, units in examples_by_problem.items()
        if units
    ]
    return DoctorFinding("switched_variation", f"{switched.of('unit', 'switch')} variations.", details)


def _check_single_variation(flag: FlagSample) -> CheckResult | None:
    """Report a test in which all units have the same variation, if chance cannot explain that; otherwise None.

    With a 50% split, 20 units in one variation have a chance below one in a million.
    """
    entry_times = _test_entry_times(flag)
    is_test = bool(flag.contract.fact_metrics)  # a flag without metrics of outcomes may well serve a single variation
    if len(entry_times) != 1 or not is_test:
        return None
    [(name, times)] = entry_times.items()
    # Without a declared allocation, assume a 50% split.
    expected_share = flag.allocation.get(name, 0) / sum(flag.allocation.values()) if flag.allocation else 0.5
    if expected_share ** len(times) > SIGNIFICANCE_LEVEL:
        return None
    if not flag.topics.exposures.is_read_whole:
        return NotChecked(f"how its units are split: the sample has only {name}, as after a rollback or a full rollout")
    return DoctorFinding("uneven_split", f"all {len(times):,} units are in {name}.")


def _check_split(flag: FlagSample) -> CheckResult:
    """Check for a sample ratio mismatch as the readout does: period by period, without the time after a rollback."""
    entry_times = _test_entry_times(flag)
    total = sum(len(entry_times[name]) for name in flag.allocation)
    if total < MIN_UNITS:
        return NotChecked(f"how its units are split: {total} were exposed in the state ab, {MIN_UNITS} are needed")

    control, *candidates = sorted(flag.allocation, key=lambda name: name != flag.contract.control)
    for candidate in candidates:
        names = ControlAndCandidate(control, candidate)
        times = [np.array(sorted(entry_times[name]), np.int64) for name in names]
        has_empty_variation = not all(map(len, times))
        if has_empty_variation and not flag.topics.exposures.is_read_whole:
            continue  # a variation may have been rolled back before the sample begins

        periods = period_rows_of_times(times, names, [DeclaredSplit(flag.allocation, ALL_TIME)])
        if mismatch := find_ratio_mismatch(periods):
            details = _describe_split(flag, {control: mismatch.control_units, candidate: mismatch.units})
            return DoctorFinding("uneven_split", "the units are not split as the flag file says.", details)
    return PassedCheck(f"{total:,} units are split as the flag file says")


def _describe_split(flag: FlagSample, units: Mapping[str, int]) -> list[FindingDetail]:
    """Return a line for each variation, with its actual and its planned share of the units."""
    allocated = sum(flag.allocation[name] for name in units)
    details = []
    for name, count in units.items():
        expected = percent(flag.allocation[name] / allocated)
        details.append(
            FindingDetail(f"{name}: {SampleShare(count, sum(units.values())).of('unit')}, {expected} expected")
        )
    return details


def _test_entry_times(flag: FlagSample) -> defaultdict[str, list[int]]:
    """Return the times of units' first exposures, by variation.

    If the flag file has states, only first exposures in the state `ab` count, because the allocation is for that state.
    """
    contract = flag.contract
    entry_times = defaultdict[str, list[int]](list)
    for event in flag.first_exposures.values():
        if not contract.states or contract.state_at(event.time) == "ab":
            entry_times[event.variation].append(event.time)
    return entry_times


def shares_by_variation(
    flag: FlagSample, events: Iterable[SampledEvent], counted: Collection[str]
) -> SharesByVariation:
    """Return, by variation, the share of the events' units that are in `counted`."""
    units = defaultdict[str, set[str]](set)
    for event in events:
        # An event without a flag names no variation, so its unit's exposure supplies it.
        variation = event.variation or flag.first_exposures.get(event.unit, event).variation
        if variation and (not flag.allocation or variation in flag.allocation):
            units[variation].add(event.unit)
    return {name: SampleShare(len(ids.intersection(counted)), len(ids)) for name, ids in sorted(units.items())}


def are_uneven(shares: SharesByVariation) -> bool:
    """Return whether the variations' shares differ significantly, and by at least 5 percentage points."""
    rates = [share.part / share.total for share in shares.values()]
    if max(rates, default=0) - min(rates, default=0) < MIN_DIFFERENCE:
        return False

    counts = [share.part for share in shares.values()]
    totals = [share.total for share in shares.values()]
    return proportions_differ(counts, totals, SIGNIFICANCE_LEVEL)


def _sum_of_shares(shares: SharesByVariation) -> SampleShare:
    return SampleShare(sum(share.part for share in shares.values()), sum(share.total for share in shares.values()))


def _share_details(shares: SharesByVariation) -> list[FindingDetail]:
    return [FindingDetail(f"{name}: {share.of('unit')}") for name, share in shares.items()]
