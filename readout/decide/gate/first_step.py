"""Chooses the next step of a release that has not reached its first live state."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from contracts.flags import Contract
from contracts.releases.commands import command
from contracts.text.formatting import count_of
from contracts.times import to_microseconds
from readout.decide.explain.gate_words import ask_for_result, headline, summary
from readout.format import day, moment
from readout.observed import EarlyTraffic, ObservedRelease
from readout.result import NextStep

_STARTS: Final[Mapping[str, NextStep]] = {"internal": "start_internal", "canary": "start_canary", "ab": "start_test"}


class FirstStep(NamedTuple):
    """What to do with each candidate, and why; both are empty if there is nothing to say."""

    steps: Mapping[str, NextStep | None]
    reason: str


def first_step(contract: Contract, observed: ObservedRelease) -> FirstStep:
    """Return what to do before the first live state.

    A candidate that has passed the offline gate begins the release's first stage. A candidate that already has traffic
    is paused, unless it has passed the gate since that traffic ended.
    """
    passed_at = {result.variation: result.at for result in observed.gates if result.status == "passed"}

    def has_passed_since(traffic: EarlyTraffic) -> bool:
        return traffic.variation in passed_at and passed_at[traffic.variation] > traffic.last

    too_early = [traffic for traffic in observed.early_traffic if traffic.is_recent and not has_passed_since(traffic)]
    if too_early:
        adopt = command("adopt --why REASON", contract.flag_key)
        to_keep = f"run {adopt}" if observed.plan else "add its state to the flag file"
        fix = f"Stop that traffic in the flag service. If it is intended, {to_keep}."
        reason = " ".join([*map(_describe_early_traffic, too_early), fix])
        return FirstStep({traffic.variation: "pause" for traffic in too_early}, reason)

    results = [f"{headline(result)}. {summary(result)}" for result in observed.gates]
    reason = " ".join([*results, *_ask_for_missing_results(contract, observed)])
    return FirstStep(dict.fromkeys(passed_at, _start_of_first_stage(contract, observed)), reason)


def describe_skipped_steps(contract: Contract, observed: ObservedRelease) -> Iterator[str]:
    """Warn if a live release skipped the offline gate, or had traffic before its first live state.

    Such traffic is reported only if the flag file's first state is `offline`. Otherwise the test is assumed to have
    been restarted, and the traffic to be from before the restart.
    """
    if to_microseconds(observed.as_of) < contract.live_since:
        return
    first_state = next((state for state, _ in contract.states), None)
    if first_state == "offline":
        yield from map(_describe_early_traffic, observed.early_traffic)
    yield from _ask_for_missing_results(contract, observed)
    yield from (f"{headline(result)}." for result in observed.gates if result.status != "passed")


def _ask_for_missing_results(contract: Contract, observed: ObservedRelease) -> Iterator[str]:
    """Ask for the gate of each candidate without a result. If there is an `allocation`, only its candidates count."""
    candidates = [name for name in contract.candidates if name in contract.allocation] or contract.candidates
    judged = {result.variation for result in observed.gates}
    missing = [name for name in candidates if name not in judged]
    if contract.offline_gate and missing:
        yield ask_for_result(contract.flag_key, missing)


def _start_of_first_stage(contract: Contract, observed: ObservedRelease) -> NextStep:
    """Return the step that begins the first stage of the plan, or of the flag file's states."""
    stages = [observed.plan.first_stage] if observed.plan else [state for state, _ in contract.states]
    return next((_STARTS[stage] for stage in stages if stage in _STARTS), "start_internal")


def _describe_early_traffic(traffic: EarlyTraffic) -> str:
    exposures = count_of(traffic.exposures, "exposure")
    last_time = moment(traffic.last)
    period = f"between {day(traffic.counted_since)} and" if traffic.counted_since else "before"
    return f"{traffic.variation} has had {exposures} {period} the first live state, the last on {last_time} UTC."
