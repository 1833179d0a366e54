"""The options of `evidence respond` that rollbacks and releases share."""

from dataclasses import dataclass

from contracts.durations import Duration
from responder.flag_services.base import HttpService
from responder.flag_services.rollback import FlagService
from responder.flag_services.splits import SplitService
from responder.notifications.outbox import DRY_RUN_DIRECTORY
from sinks.folders import Folder


@dataclass(frozen=True, slots=True)
class ResponsePolicy:
    """What a responder may change, and how it verifies a change."""

    service: FlagService | None
    apply: bool
    quiet: Duration
    """The minimum time without an exposure of the variation that verifies a rollback."""
    grace: Duration
    """How long a change may take to reach all services."""
    pages_url: str

    @property
    def splits(self) -> SplitService | None:
        """The flag service, if the responder may and can set splits in it."""
        return self.service if self.apply and isinstance(self.service, SplitService) else None

    @property
    def project(self) -> str:
        """The default project in the flag service, if any. In FeatBit, the environment stands for its project."""
        return (self.service.project or self.service.environment) if isinstance(self.service, HttpService) else ""

    @property
    def directory(self) -> str:
        """Where the lake records what was done and said. A dry run must not silence a real responder."""
        return Folder.RESPONSES if self.apply else DRY_RUN_DIRECTORY
