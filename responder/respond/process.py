"""Connects the parts of one `evidence respond`, and runs them. Times are µs."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from operations.readouts.compute import ComputedReadout
from operations.readouts.schedule import ReadoutSchedule
from operations.retrying import repeat_in_background
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from responder.flag_services.rollback import FlagService
from responder.notifications.notifier import Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import Update
from responder.release.conductor import PASS_TIME, ReleaseConductor
from responder.release.policy import ResponsePolicy
from responder.release.traffic import ReleaseTraffic
from responder.release.witnesses import ReleaseWitnesses, readout_demands
from responder.respond.access import AccessChecks
from responder.respond.next_steps import NextStepAnnouncer
from responder.respond.pipeline_watch import PipelineWatch
from responder.respond.presence import PresenceRecorder
from responder.respond.responder import Responder
from sinks.storage import Storage


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponderConnections:
    """What a responder uses of the world."""

    storage: Storage
    open_reader: Callable[[], TopicReader]
    """Returns a new reader, since each thread needs its own."""
    release_service: FlagService | None
    """A second client of the flag service, so that releases use up nothing that a rule's rollback would wait for."""
    compute: Callable[[str], ComputedReadout]
    notifier: Notifier
    show: Callable[[Update], None]
    clock: Callable[[], int]


class ResponderProcess:
    """Two loops change flags: `responder` for signals, and `conductor` for releases.

    The slow work that they depend on has its own threads: readouts, the traffic of releases, and access checks.
    """

    def __init__(
        self,
        settings: Settings,
        policy: ResponsePolicy,
        world: ResponderConnections,
        *,
        readout_interval: int | None = None,
        announces_readouts: bool = True,
    ) -> None:
        storage = world.storage
        self.clock = world.clock
        self.notifier = world.notifier
        self.responder = Responder(settings, policy, world.open_reader(), world.notifier, world.show, storage=storage)
        self.tracker = self.responder.tracker
        self.readouts = ReadoutSchedule(settings, world.open_reader(), world.compute, readout_interval)
        self.traffic = ReleaseTraffic(settings, policy, world.open_reader(), self.tracker)

        release_policy = replace(policy, service=world.release_service)
        witnesses = ReleaseWitnesses(storage, release_policy, self.tracker, self.readouts, self.traffic)
        self.conductor = ReleaseConductor(witnesses, world.notifier, world.show)
        self._announcer = None
        if announces_readouts:
            self._announcer = NextStepAnnouncer(storage, world.notifier, policy.pages_url, world.show)
        self.access = None
        if policy.service:
            outbox = Outbox(storage, world.notifier)
            self.access = AccessChecks(policy.service, lambda: self.responder.book, outbox, policy.pages_url)
        self.pipeline = PipelineWatch(storage, self.readouts.health, world.notifier, policy.pages_url, self.clock())
        self.presence = PresenceRecorder(storage, self.responder, policy, self.access)

    def run(self, stop: threading.Event) -> None:
        """Respond until `stop` is set."""
        repeat_in_background("the releases", lambda: self.conductor.step(self.clock), PASS_TIME / 1e6, stop)
        repeat_in_background("the traffic of releases", lambda: self.traffic.update(self.clock()), 2, stop)
        repeat_in_background("the readouts", self.update_readouts, 1, stop)
        repeat_in_background("the workers' reports", lambda: self.pipeline.step(self.clock()), 2, stop)
        repeat_in_background("the routine checks", self._check, 2, stop)
        self.responder.run(self.clock, stop)

    def update_readouts(self) -> None:
        """Compute the readout that is needed most, and tell people if its next step is new."""
        demands = readout_demands(self.tracker, self.clock())
        if self._announcer is None:
            self.readouts.step({key: demand for key, demand in demands.items() if demand.has_plan}, self.clock)
            return
        self._announcer.outbox.flush(self.clock())
        if readout := self.readouts.step(demands, self.clock):
            self._announcer.announce_if_changed(readout, self.clock())

    def _check(self) -> None:
        self.presence.step()
        if self.access:
            self.access.step(self.clock())
