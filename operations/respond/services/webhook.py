"""Rolls a flag back through a webhook."""

import json

from operations.respond.rollback import RollbackRequest
from operations.respond.services.base import HttpService


class Webhook(HttpService):
    """Posts the signal. The receiver must check when the flag was last changed, and decide what to do."""

    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ()

    def roll_back(self, rollback: RollbackRequest) -> str:
        rollback.authorize(0, "post the signal to the webhook", "what its receiver chooses")
        self.api.send("POST", "", json.loads(rollback.signal.to_bytes()))
        return "Posted the signal to the webhook"
