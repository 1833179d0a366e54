"""The sentences about the steps of a release plan that are part of a readout. All times are UTC."""

from collections.abc import Mapping
from typing import Final

from contracts.releases.plan import StepKind
from contracts.releases.steps import Step
from contracts.releases.summaries import ReleaseSummary
from contracts.text.formatting import count_of, share
from readout.format import moment
from readout.release_result import GroupTraffic, ReleaseProblem, SplitTraffic

UNAPPROVED: Final = "More users get the candidate than were approved"
WITHDRAWN: Final = "No worker has the flag file of this plan any more, so the candidate gets no further users."

_RESULTS: Final[Mapping[StepKind, str]] = {
    "internal": "Internal traffic has started",
    "canary": "The canary has started",
    "ab": "The A/B test has started",
    "expand": "Expanded to all users",
    "exclude": "Segment excluded",
    "stop": "Rolled back",
    "finish": "The release is finished",
}


def unapproved_headline(problem: ReleaseProblem) -> str:
    return "Users get a route that was not approved" if problem.variation else UNAPPROVED


def stop_headline(stop: Step) -> str:
    """Return the headline for a rollback of a release plan that a person has ordered."""
    if stop.is_pending:
        return "A rollback is approved, but not applied yet"
    status = "verified" if stop.status == "verified" else "not verified yet"
    return f"Rolled back on {moment(stop.since or stop.approved_at)}, {status}"


def describe_outcome(step: Step) -> str:
    """Say what a step has done, as in "The canary has started"."""
    return _RESULTS[step.kind].replace("started", "resumed") if step.resumes_stage else _RESULTS[step.kind]


def describe_result(release: ReleaseSummary) -> str:
    """Say in a few words what came of a release."""
    if release.result == "running" and release.deciding_step:
        return f"{release.candidate} has won, and is on its way back after a rollback"
    return {
        "running": f"{release.candidate} is being tested",
        "released": f"{release.candidate} was released",
        "stopped": f"{release.candidate} was stopped",
        "replaced": f"{release.candidate} was replaced without a result",
    }[release.result]


def describe_decision(release: ReleaseSummary) -> str:
    """Say when a release was decided, by whom and why."""
    step = release.deciding_step
    if step is None:
        return ""
    return f"Decided on {moment(step.since or step.approved_at)} UTC. {describe_approval(step)} {step.because}".strip()


def describe_approval(step: Step) -> str:
    """Say who approved a step, with their reason if they gave one."""
    return f"Approved by {step.by}" + (f": {step.why.rstrip('.')}." if step.why else ".")


def describe_traffic(traffic: SplitTraffic | None) -> str:
    """Say who has got the candidate, as in `12 of 240 units (5%); plan pro: 0 of 31 units (0%)`."""
    if traffic is None or not traffic.groups:
        return "No exposures yet"
    return "; ".join(map(_describe_group, traffic.groups))


def _describe_group(group: GroupTraffic) -> str:
    figures = (
        f"{group.candidate_units:,} of {count_of(group.units, 'unit')} ({share(group.candidate_units / group.units)})"
    )
    return f"{group.segment}: {figures}" if group.segment else figures
