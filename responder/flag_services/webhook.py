"""Rolls a flag back, and takes the steps of a release, through a webhook."""

import json

import msgspec

from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from responder.flag_services.base import HttpService
from responder.flag_services.rollback import RollbackRequest


class Webhook(HttpService):
    """Posts the signal or the step. The receiver must check when the flag was last changed, and decide what to do."""

    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ()

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Post the signal. The flag's last change is unknown here, so only a dry run prevents that."""
        rollback.authorize(changed_at=0, change="post the signal to the webhook", served="what its receiver chooses")
        self.api.send("POST", "", json.loads(rollback.signal.to_bytes()))
        return "Posted the signal to the webhook"

    def read_split(self, flag: PlannedFlag) -> None:
        """Return None, because a webhook cannot be read."""

    def set_split(self, flag: PlannedFlag, step: Step, current: None) -> None:  # noqa: ARG002 - `SplitService`
        """Post the step, with its new and its previous split, to the webhook."""
        body = {
            "type": "release_step",
            "flagKey": step.flag_key,
            "experimentKey": step.experiment_key,
            "number": step.number,
            "step": step.kind,
            "time": step.begun_at,
            "approvedBy": step.by,
            "control": flag.control,
            "candidate": flag.candidate,
            "split": step.split,
            "previousSplit": flag.step_log.split_before(step),
        }
        self.api.send("POST", "", msgspec.to_builtins(body))
