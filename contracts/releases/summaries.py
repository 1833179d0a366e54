"""Divides a flag's log of steps into its releases. The field names are those of the JSON, and must not change."""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Literal

from msgspec import Struct

from contracts.releases.step_log import last_stage_step, newest_records
from contracts.releases.steps import BY_RESPONDER, Step

ReleaseResult = Literal["running", "released", "stopped", "replaced"]
"""`released`: the candidate got all users. `replaced`: the next release began while this release was running."""


class ReleaseSummary(Struct, frozen=True, kw_only=True):
    """The steps under one experiment key, and what came of them."""

    experiment_key: str | None
    control: str
    candidate: str
    routes: Mapping[str, Mapping[str, str]]
    """What the two variations ran at the last stage."""
    result: ReleaseResult
    is_finished: bool
    """Whether the step `finish` or the next release has ended it."""
    steps: Sequence[Step]

    @property
    def deciding_step(self) -> Step | None:
        """The step that gave the candidate all users, or took them away. A winner's way back decides nothing anew."""
        last_stage = last_stage_step([step for step in self.steps if step.is_taken])
        if last_stage and last_stage.returns_to and self.result != "stopped":
            return next((step for step in self.steps if step.number == last_stage.returns_to), None)

        kind = {"released": "expand", "stopped": "stop"}.get(self.result)
        return next((step for step in reversed(self.steps) if step.is_taken and step.kind == kind), None)


def summarize_releases(records: Sequence[Step], experiment_key: str | None) -> list[ReleaseSummary]:
    """Return a flag's releases, oldest first. `experiment_key` is that of the current flag file."""
    releases = [[*steps] for _, steps in groupby(newest_records(records), lambda step: step.experiment_key)]
    is_last_current = bool(releases) and releases[-1][0].experiment_key == experiment_key
    return [_summarize(steps, is_current=is_last_current and steps is releases[-1]) for steps in releases]


def _summarize(steps: Sequence[Step], *, is_current: bool) -> ReleaseSummary:
    taken = [step for step in steps if step.is_taken]
    # The responder's stop for the next release does not undo a win.
    if not is_current and taken and taken[-1].by == BY_RESPONDER:
        taken.pop()

    result: ReleaseResult = "running" if is_current else "replaced"
    if taken and taken[-1].split.share == 1:
        result = "released"
    elif taken and not taken[-1].split.serves_candidate:
        result = "stopped"

    last = last_stage_step(steps) or steps[-1]
    terms = last.terms
    return ReleaseSummary(
        experiment_key=steps[0].experiment_key,
        control=last.control,
        candidate=last.candidate,
        routes={terms.control: dict(terms.control_route), terms.candidate: dict(terms.route)} if terms else {},
        result=result,
        is_finished=not is_current or any(step.kind == "finish" for step in taken),
        steps=steps,
    )
