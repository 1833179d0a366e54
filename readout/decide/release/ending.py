"""Proposes the step `finish`, and takes the orders out of the readout of a release that has ended."""

from collections.abc import Mapping

from msgspec.structs import replace

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag, describe_route
from contracts.releases.steps import Split
from readout.decide.decision import with_steps
from readout.decide.explain import explanation
from readout.decide.explain.release_steps import WITHDRAWN
from readout.release_result import ObservedPlan, ProposedStep, ReleaseProgress
from readout.result import STOP_STEPS, BaseReadout, NextStep


def propose_finish(flag: PlannedFlag, readout: BaseReadout, observed: ObservedPlan) -> ProposedStep | None:
    """Return the step that retires control; None unless the candidate has all users."""
    step_log = flag.step_log
    if step_log.finish or flag.winner != flag.candidate:
        return None

    expansion = next(step for step in reversed(step_log.attempt) if step.stage)
    has_new_harm = readout.next_step in STOP_STEPS and readout.next_step != expansion.readout
    has_signal = any(signal.holds_release and signal.variation != flag.control for signal in readout.signals)
    traffic = observed.traffic.status if observed.traffic else "too_few"
    is_shown = traffic == "shown" or (traffic == "too_few" and expansion.status == "verified")
    obstacles = {
        WITHDRAWN: observed.is_withdrawn,
        explanation.OUTDATED: readout.is_outdated,
        "The traffic does not show yet that all users have the candidate.": not is_shown,
        f"{explanation.headline(readout)}. {explanation.brief(readout)}": has_new_harm and not has_signal,
        "A signal blocks the release: see evidence signals.": has_signal,
    }
    waits_for = " ".join(reason for reason, applies in obstacles.items() if applies)
    return ProposedStep(
        kind="finish",
        split=step_log.split,
        status="early" if waits_for else "ready",
        waits_for=waits_for,
        is_automatic="finish" in flag.plan.automatic and step_log.steps[-1].status != "refused",
        due_at=flag.finish_due_at,
    )


def without_orders(readout: BaseReadout, progress: ReleaseProgress) -> BaseReadout:
    """Return the readout of a decided release without advice that its steps have overtaken.

    A finished release has no next step, unless something has gone wrong since. Nor is control kept once the candidate
    has all users: that expansion stands, whether the readout has proposed it or a person has chosen it.
    """
    if progress.finish and readout.next_step == "keep_control":
        expansion = progress.releases[-1].deciding_step
        return _with_step(readout, "make_default" if expansion and expansion.readout == "expand" else None)

    has_signal = any(signal.holds_release and signal.severity == "severe" for signal in readout.signals)
    if not progress.is_finished or progress.is_stopped or has_signal:
        return readout
    return replace(_with_step(readout, None), ended=progress.releases[-1])


def describe_cleanup(flag: PlannedFlag, audiences: Mapping[str, Split] | None) -> str:
    """Say what can be removed once a release has ended, and what must stay. `audiences` is what the flag serves."""
    has_won = flag.winner == flag.candidate
    loser = flag.control if has_won else flag.candidate
    baseline = "is the baseline; make it the default in your code" if has_won else "stays the baseline"
    sentences = [f"{describe_route(flag.file, str(flag.winner))} {baseline}."]

    kept = routes_to_keep(flag, audiences)
    if loser not in kept:
        removal = f", so you can remove it: {describe_route(flag.file, loser)} has no users."
        if audiences is None:
            removal = (
                f". Before you delete {describe_route(flag.file, loser)}, check that no rule of the flag serves it."
            )
        sentences.append(f"No rollback goes to {loser} any more{removal}")
    return " ".join([*sentences, *kept.values()])


def routes_to_keep(flag: PlannedFlag, audiences: Mapping[str, Split] | None) -> dict[str, str]:
    """Return a warning for each variation that has lost, but whose route users still need."""
    warnings = {}
    routes = flag.file.variations
    target = flag.rollback_target
    model = routes[target].model_route
    for name in {flag.control, flag.candidate} - {flag.winner, target}:
        if model and model == routes[name].model_route != routes[str(flag.winner)].model_route:
            warnings[name] = f"Keep {model} working, or give {target} another model: rollbacks still go there."

    for name, audience in (_excluded_audiences(flag) if audiences is None else audiences).items():
        if name in {flag.control, flag.candidate, *flag.step_log.controls, *flag.file.flag.retired} - {flag.winner}:
            users = audience if audience.serves_candidate else "some users"
            warnings[name] = f"Keep {describe_route(flag.file, name)} while the flag's rule serves it to {users}."
    return warnings


def _with_step(readout: BaseReadout, step: NextStep | None) -> BaseReadout:
    return with_steps(readout, step, dict.fromkeys(readout.next_steps, step))


def _excluded_audiences(flag: PlannedFlag) -> dict[str, Split]:
    """Return what the steps say about the flag's rules: an excluded segment keeps the control of that release."""
    segments_of = dict[str, list[AttributeValue]]()
    for segment in flag.step_log.split.excluded:
        first = next(step for step in flag.step_log.taken if segment in step.split.excluded)
        segments_of.setdefault((first.terms or flag.terms).control, []).append(segment)
    return {name: Split.of(0, segments) for name, segments in segments_of.items()}
