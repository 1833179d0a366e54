"""Records in the lake that a responder is running, so that readouts can say what would happen after a signal."""

import logging
from dataclasses import dataclass

from contracts.durations import MINUTE
from contracts.errors import EvidenceError
from contracts.times import to_datetime
from responder.release.policy import ResponsePolicy
from responder.respond.access import AccessChecks
from responder.respond.responder import Responder
from signals.responses import ResponderMode, ResponderPresence, write_presence
from sinks.storage import Storage

log = logging.getLogger(__name__)


@dataclass(slots=True)
class PresenceRecorder:
    """Writes a record once a minute while the responder can read signals, and when an access check has a new result."""

    storage: Storage
    responder: Responder
    policy: ResponsePolicy
    access: AccessChecks | None
    _last_written_state: object = None

    def step(self) -> None:
        """Write the presence record, if a new minute has begun or an access check has a new result."""
        seen_at = self.responder.succeeded_at
        access = dict(self.access.results) if self.access else {}
        state = (seen_at // MINUTE, access)
        has_read_signals = seen_at != 0
        if not has_read_signals or state == self._last_written_state:
            return

        self._last_written_state = state
        mode: ResponderMode = "rolls_back" if self.policy.apply else "notifies"
        presence = ResponderPresence(to_datetime(seen_at), mode, access, self.policy.splits is not None)
        try:
            write_presence(self.storage, presence)
        except EvidenceError as error:
            log.warning("readouts will say that no responder is running: %s", error)
