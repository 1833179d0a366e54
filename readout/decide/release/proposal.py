"""Chooses the step of a release plan that follows from a readout."""

from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from contracts.exclusions import AttributeValue
from contracts.flags import load_contract
from contracts.planned_flags import PlannedFlag
from contracts.release_plan import SHARE_DIGITS, Stage, StepKind
from readout.decide.explain import explanation
from readout.decide.explain.release_steps import command, describe_traffic
from readout.release_result import ObservedPlan, ProposedStep, ReleaseProgress, SplitTraffic
from readout.result import STOP_STEPS, BaseReadout, FullReadout, NextStep

_PROPOSED_BY: Final[Mapping[Stage, NextStep]] = {"canary": "start_canary", "ab": "start_test", "expand": "expand"}


class _Obstacle(NamedTuple):
    """Why a step is not ready. A person may take an `early` step by giving a reason, but never a `blocked` step."""

    status: Literal["early", "blocked"]
    reason: str


def with_release(readout: BaseReadout, observed: ObservedPlan) -> BaseReadout:
    """Return the readout with the progress of its plan, the present split, and the commands that stop harm."""
    flag = PlannedFlag(load_contract(observed.text, f"{readout.flag_key}.yaml"), tuple(observed.records))
    share = flag.history.split.share
    shares = {flag.candidate: share, flag.control: round(1 - share, SHARE_DIGITS)}
    variations = [replace(row, planned_share=shares.get(row.name, 0.0)) for row in readout.variations]
    decision = replace(
        readout.decision, stop=command("stop", readout.flag_key), scoped=command("exclude", readout.flag_key)
    )
    return replace(readout, release=_progress(flag, readout, observed), variations=variations, decision=decision)


def _progress(flag: PlannedFlag, readout: BaseReadout, observed: ObservedPlan) -> ReleaseProgress:
    """Return where the release is on its plan. A rollback or an exclusion that is due precedes the next stage."""
    history = flag.history
    harmed = [*dict.fromkeys([*_harmed_segments(readout), *observed.signalled_segments])]
    harmed = [segment for segment in harmed if segment not in history.split.excluded]
    next_stage = _propose_stage(flag, readout, observed.traffic)
    return ReleaseProgress(
        version=flag.file.version,
        stages=flag.plan.stages,
        stage=history.stage,
        is_stopped=history.stop is not None,
        steps=history.steps,
        split=history.split,
        traffic=observed.traffic,
        pending_traffic=observed.pending_traffic,
        next=_propose_stop_or_exclusion(flag, readout, harmed) or next_stage,
        next_stage=next_stage,
        harmed_segments=harmed,
        is_current=observed.is_current,
        has_responder=observed.has_responder,
    )


def _propose_stop_or_exclusion(
    flag: PlannedFlag, readout: BaseReadout, harmed: Sequence[AttributeValue]
) -> ProposedStep | None:
    """Return the rollback or the exclusion of segments that is due, if any.

    A rollback is due if the readout proposes it, if the candidate has lost, or if the exclusions would leave no users.
    """
    history = flag.history
    split = history.split
    if history.stop or not split.serves_candidate:
        return None

    remaining = split.without([*harmed, *flag.exclusions])
    has_lost = readout.next_step == "keep_control" and history.stage != "expand"
    if readout.next_step == "roll_back" or has_lost or not remaining.serves_candidate:
        reason = explanation.brief(readout)
        return ProposedStep("stop", split.stopped(), "ready", because=reason, is_automatic=_is_automatic(flag, "stop"))
    if remaining == split:
        return None

    reason = explanation.brief(readout) if harmed else "The flag file has a new exclusion."
    return ProposedStep("exclude", remaining, "ready", because=reason, is_automatic=_is_automatic(flag, "exclude"))


def _propose_stage(flag: PlannedFlag, readout: BaseReadout, traffic: SplitTraffic | None) -> ProposedStep | None:
    """Return the plan's next stage, with what it waits for if it is not ready; None after the last stage."""
    stage = flag.next_stage
    if stage is None:
        return None

    because = ""
    obstacle = _check_open_signals(flag, readout)  # only the first obstacle is reported
    if flag.history.stop:  # the candidate was rolled back
        obstacle = obstacle or _check_restart(flag, readout)
    elif flag.history.current is None:  # the release has not begun
        obstacle = obstacle or _check_first_step(flag, readout)
    else:
        obstacle = obstacle or _check_split_verified(flag, traffic) or _check_stage_proposed(readout, stage)
        because = "" if obstacle else explanation.brief(readout)

    return ProposedStep(
        kind=stage,
        split=flag.split_of(stage),
        status=obstacle.status if obstacle else "ready",
        waits_for=obstacle.reason if obstacle else "",
        because=because,
        is_automatic=_is_automatic(flag, stage),
    )


def _is_automatic(flag: PlannedFlag, kind: StepKind) -> bool:
    """Return whether a step needs no approval. After a rollback or a refusal, a person must look at the flag first."""
    history = flag.history
    was_refused = history.last is not None and history.last.status == "refused"
    if kind not in flag.plan.automatic or history.stop:
        return False
    return kind == "stop" or not was_refused  # a refusal does not keep a rollback from being automatic


def _harmed_segments(readout: BaseReadout) -> list[AttributeValue]:
    """Return the segments that the readout would exclude, and that a flag service can tell by an attribute's value."""
    segments = readout.exclude.segments if isinstance(readout, FullReadout) and readout.exclude else ()
    return [segment for segment in segments if isinstance(segment, AttributeValue) and segment.value is not None]


def _check_open_signals(flag: PlannedFlag, readout: BaseReadout) -> _Obstacle | None:
    """Block every stage while a signal is open. Its rule raises no second signal, so new harm would go unnoticed."""
    for signal in readout.signals:
        if signal.severity == "severe" and signal.ended is None and signal.variation in {flag.candidate, None}:
            return _Obstacle("blocked", f"The signal {signal.id[:8]} must end first: {signal.summary}.")
    return None


def _check_restart(flag: PlannedFlag, readout: BaseReadout) -> _Obstacle | None:
    """Return why a candidate may not restart yet: its rollback is not verified, or a severe issue is unacknowledged."""
    stop = flag.history.stop
    if stop and stop.is_pending:
        return _Obstacle("blocked", "The rollback must take effect first.")
    if stop and stop.status != "verified":
        return _Obstacle("early", "The rollback is not verified yet.")
    for signal in readout.signals:
        if signal.severity == "severe" and signal.holds_release:
            return _Obstacle(
                "early", f"A severe issue awaits an acknowledgement: evidence signals ack {signal.id[:8]}."
            )
    return None


def _check_first_step(flag: PlannedFlag, readout: BaseReadout) -> _Obstacle | None:
    """Return why the release may not begin yet: the offline gate is not passed, or the readout proposes a stop."""
    awaits_gate = bool(flag.file.offline_gate) and readout.next_step != "start_internal"
    if awaits_gate or readout.next_step in STOP_STEPS:
        return _Obstacle("early", explanation.summary(readout))
    return None


def _check_split_verified(flag: PlannedFlag, traffic: SplitTraffic | None) -> _Obstacle | None:
    """Return an obstacle unless the traffic has shown the split of the current step."""
    if traffic and traffic.status == "differs":
        return _Obstacle("blocked", f"The traffic does not show the split: {describe_traffic(traffic)}.")
    is_verified = flag.history.current is not None and flag.history.current.status == "verified"
    if is_verified or (traffic and traffic.status == "shown"):
        return None
    return _Obstacle("early", "There are too few units yet to verify the split.")


def _check_stage_proposed(readout: BaseReadout, stage: Stage) -> _Obstacle | None:
    """Return an obstacle unless this stage is the readout's own next step."""
    if readout.next_step == _PROPOSED_BY[stage]:
        return None
    return _Obstacle("early", f"{explanation.headline(readout)}. {explanation.brief(readout)}")
