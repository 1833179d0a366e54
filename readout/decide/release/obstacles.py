"""Finds all reasons why the next stage of a release plan is not ready."""

from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

from contracts.releases.plan import Stage
from contracts.releases.planned_flags import PlannedFlag
from contracts.text.formatting import noun_for
from readout.decide.explain import explanation, gate_words
from readout.decide.explain.questions import refer_to_questions
from readout.decide.explain.release_steps import WITHDRAWN, describe_traffic
from readout.format import join_names
from readout.release_result import ObservedPlan, SplitTraffic
from readout.result import STOP_STEPS, BaseReadout, NextStep

_PROPOSED_BY: Final[Mapping[Stage, NextStep]] = {"canary": "start_canary", "ab": "start_test", "expand": "expand"}


class Obstacle(NamedTuple):
    """Why a step is not ready. A person may take an `early` step by giving a reason, but never a `blocked` step."""

    status: Literal["early", "blocked"]
    reason: str


def find_obstacles(flag: PlannedFlag, readout: BaseReadout, observed: ObservedPlan) -> Iterator[Obstacle]:
    """Yield what the next stage waits for."""
    if observed.is_withdrawn:
        yield Obstacle("blocked", WITHDRAWN)
    # While a signal is open, its rule raises no second signal, so new harm would go unnoticed.
    open_signals = [
        signal.id[:8]
        for signal in readout.signals
        if signal.severity == "severe" and signal.ended is None and signal.variation in {flag.candidate, None}
    ]
    if open_signals:
        yield Obstacle(
            "blocked", f"The {noun_for(len(open_signals), 'signal')} {join_names(open_signals)} must end first."
        )

    if readout.is_outdated:
        yield Obstacle("blocked", explanation.OUTDATED)
    elif not flag.step_log.split.serves_candidate or flag.step_log.is_stopped:
        yield from _before_start(flag, readout)
    elif flag.next_stage:
        yield from _before_growth(flag, flag.next_stage, readout, observed.traffic)


def _before_start(flag: PlannedFlag, readout: BaseReadout) -> Iterator[Obstacle]:
    """Yield why the candidate may not get its first users, at the start of a release or after a rollback."""
    if flag.step_log.is_control_retired and not flag.step_log.finish:
        yield Obstacle("early", f"{flag.control} runs the route that an earlier release has retired.")
    last = flag.step_log.last_taken
    if last and last.kind == "stop" and last.candidate == flag.control:
        yield Obstacle("early", f"{flag.control} was rolled back, and would get most users again.")
    if (stop := flag.step_log.stop) and stop.status != "verified":
        yield (
            Obstacle("blocked", "The rollback must take effect first.")
            if stop.is_pending
            else Obstacle("early", "The rollback is not verified yet.")
        )
    for signal in readout.signals:
        if signal.severity == "severe" and signal.holds_release and signal.ended is not None:
            acknowledge = f"evidence signals ack {signal.id[:8]} --why TEXT"
            yield Obstacle("early", f"A severe issue awaits an acknowledgement: {acknowledge}.")

    gate = next((result for result in readout.gates if result.variation == flag.candidate), None)
    if flag.file.offline_gate and gate is None:
        yield Obstacle("early", gate_words.ask_for_result(readout.flag_key, [flag.candidate]))
    elif gate and gate.status != "passed":
        yield Obstacle("early", f"{gate_words.headline(gate)}. {gate_words.summary(gate)}")
    # After a rollback, the readout is still about the attempt that has failed.
    if readout.next_step in STOP_STEPS and not flag.step_log.is_stopped:
        yield Obstacle("early", explanation.summary(readout))


def _before_growth(
    flag: PlannedFlag, stage: Stage, readout: BaseReadout, traffic: SplitTraffic | None
) -> Iterator[Obstacle]:
    """Yield why a running candidate may not get more users."""
    attempt = flag.step_log.attempt
    if traffic and traffic.status == "differs":
        yield Obstacle("blocked", f"The traffic does not show the split: {describe_traffic(traffic)}.")
    elif attempt[-1].status != "verified" and not (traffic and traffic.status == "shown"):
        yield Obstacle("early", "There are too few units yet to verify the split.")

    for gate in readout.gates:
        is_overruled = any(step.stage and step.why and step.approved_at > gate.at for step in attempt)
        if gate.variation == flag.candidate and gate.status == "worse" and not is_overruled:
            yield Obstacle("early", f"{gate_words.headline(gate)}.")
    if readout.next_step != _PROPOSED_BY[stage]:
        sentences = [f"{explanation.headline(readout)}.", explanation.lead(readout), refer_to_questions(readout)]
        yield Obstacle("early", " ".join(filter(None, sentences)))
