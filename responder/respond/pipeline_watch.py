"""Tells people when workers are missing, stuck or far behind: no rule protects users then. Times are µs."""

import logging
from typing import Final

from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from sinks.folders import Folder
from sinks.pipeline_health import HealthReader
from sinks.storage import Storage

log = logging.getLogger(__name__)

_DIRECTORY: Final = f"{Folder.RESPONSES}/pipeline"

START_TIME: Final = 20_000_000
"""How long a new responder waits for workers that were started together with it."""


class PipelineWatch:
    """Sends one notification per outage, even if a missing worker returns and is then behind."""

    def __init__(self, storage: Storage, health: HealthReader, notifier: Notifier, pages_url: str, now: int) -> None:
        self._health = health
        self._outbox = Outbox(storage, notifier)
        self._link = f"{pages_url.rstrip('/')}/pipeline/"
        self._starts_at = now + START_TIME
        self._had_problem: bool | None = None

    def step(self, now: int) -> None:
        """Notify people of a new outage, or note that the last outage has ended. Call it every few seconds."""
        if now < self._starts_at:
            return
        self._outbox.flush(now)
        problem = self._health.read_problem(now)
        if bool(problem) == self._had_problem:
            return

        if problem:
            log.warning("%s. %s", problem.title, problem.fix)
            lines = [problem.impact, "Automatic release steps wait.", problem.fix]
            notification = Notification(problem.title, lines, self._link, needs_action=True)
            self._outbox.send(f"{_DIRECTORY}/outage", notification, now)
        else:
            self._outbox.forget(_DIRECTORY, keep=())
        self._had_problem = bool(problem)
