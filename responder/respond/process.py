"""Connects the parts of one `evidence respond`, and runs them."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from contracts.durations import MINUTE, Duration, Instant
from contracts.flags import ContractBook
from contracts.times import to_datetime
from operations.readout_jobs.compute import ComputedReadout
from operations.readout_jobs.schedule import ReadoutSchedule, StartReadout, run_at_once
from operations.retrying import repeat_in_background
from readout.result import BaseReadout
from responder.flag_services.rollback import FlagService
from responder.notifications.notifier import Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import Update
from responder.policy import ResponsePolicy
from responder.release.conductor import PASS_TIME, ReleaseConductor
from responder.release.witnesses import ReleaseWitnesses
from responder.respond.access import AccessChecks
from responder.respond.next_steps import NextStepAnnouncer
from responder.respond.pipeline_watch import PipelineWatch
from responder.respond.rollback_loop import RollbackLoop
from responder.respond.silence_watch import SilenceWatch
from responder.respond.team_checks import TeamChecks
from responder.rollbacks.reports import RollbackReports
from responder.rollbacks.signal_feed import SignalFeed
from responder.rollbacks.story_notifications import StartReading
from responder.rollbacks.traffic_watch import TrafficWatch
from runtime.kafka.topic_reader import TopicReader
from runtime.settings import Settings
from signals.failures import Failures
from signals.signal import Signal
from sinks.health_reader import HealthReader
from sinks.responder_presence import ResponderMode, ResponderPresence, read_presences, write_presence
from sinks.storage import Storage


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponderConnections:
    """What a responder uses of the world."""

    storage: Storage
    open_reader: Callable[[], TopicReader]
    """Returns a new reader, since each thread needs its own."""
    release_service: FlagService | None
    """A second client of the flag service, so that releases use up nothing that a rule's rollback would wait for."""
    publish: Callable[[Signal], None]
    """Adds a record to the topic of signals."""
    compute: Callable[[str], ComputedReadout]
    compute_slow: Callable[[str], ComputedReadout] | None = None
    refresh: Callable[[str], ComputedReadout] | None = None
    """Returns a flag's readout from its stored comparison. By default, `compute` does the work of all lanes."""
    start_readout: StartReadout = run_at_once
    start_reading: StartReading = run_at_once
    """Reads the story of an incident for a notification."""
    notifier: Notifier
    show: Callable[[Update], None]
    clock: Callable[[], Instant]


class ResponderProcess:
    """Two loops change flags: `rollbacks` takes variations away, and `conductor` takes all other steps of releases.

    The slow work that they depend on has its own threads: signals, traffic, readouts and access checks.
    """

    def __init__(
        self,
        settings: Settings,
        policy: ResponsePolicy,
        world: ResponderConnections,
        *,
        readout_interval: Duration | None = None,
        announces_readouts: bool = True,
    ) -> None:
        storage = world.storage
        self.clock = world.clock
        self.notifier = world.notifier
        self.signals = SignalFeed(settings, storage, world.open_reader(), world.publish)
        self.health = HealthReader(storage)
        self.readouts = ReadoutSchedule(
            settings,
            world.open_reader(),
            self.health,
            compute=world.compute,
            compute_slow=world.compute_slow or world.compute,
            refresh=world.refresh or world.compute,
            start=world.start_readout,
            interval=readout_interval,
        )

        traffic = TrafficWatch(settings, world.open_reader())
        self.traffic_updated_at: Instant = 0
        release_policy = replace(policy, service=world.release_service)
        self._witnesses = ReleaseWitnesses(storage, release_policy, self.readouts, traffic, self.signals)
        self.tracker = self._witnesses.tracker
        self.silences = SilenceWatch(self._witnesses, self.health)

        reports = RollbackReports(storage, policy, world.notifier, world.show, world.start_reading)
        self.rollbacks = RollbackLoop(policy, self._witnesses, reports, settings.flags, self.health)
        self.conductor = ReleaseConductor(self._witnesses, lambda: self.rollbacks.followed, world.notifier, world.show)

        self._announced: dict[str, object] = {}
        self._announcer = None
        if announces_readouts:
            self._announcer = NextStepAnnouncer(storage, world.notifier, policy.pages_url, world.show)

        self.access = None
        if policy.service:
            outbox = Outbox(storage, world.notifier)
            self.access = AccessChecks(policy.service, lambda: self.rollbacks.book, outbox, policy.pages_url)

        self.pipeline = PipelineWatch(storage, self.health, world.notifier, policy.pages_url, self.clock())
        self.notifier.owner_of = self._owner_of
        self._team_checks = TeamChecks(storage, world.notifier, policy, self.clock())
        self._last_presence: object = None
        self._failures = Failures()

    @property
    def _book(self) -> ContractBook:
        """The workers' flag files, or else the local files."""
        return self.tracker.released.book or self.rollbacks.book

    @property
    def succeeded_at(self) -> Instant:
        """When all signals were last read and handled; 0 if that has never happened."""
        return min(self.signals.read_at, self.rollbacks.stepped_at)

    def run(self, stop: threading.Event) -> None:
        """Respond until `stop` is set. Only the first read raises KafkaError, where it suggests a wrong setting."""
        self.signals.read(self.clock())
        self.rollbacks.step(self.clock)

        repeat_in_background("read the signals", lambda: self.signals.read(self.clock()), 2, stop)
        repeat_in_background("copy the stops", self.copy_stops, 1, stop)
        repeat_in_background("follow the releases", lambda: self.conductor.step(self.clock), PASS_TIME / 1e6, stop)
        repeat_in_background("read the traffic", self.update_traffic, 2, stop)
        repeat_in_background("read the splits", lambda: self.silences.ask_service(self.clock()), 2, stop)
        repeat_in_background("update the readouts", self.update_readouts, 1, stop)
        repeat_in_background("read the workers' reports", lambda: self.health.refresh(self.clock()), 1, stop)
        repeat_in_background("judge the pipeline's health", lambda: self.pipeline.step(self.clock()), 2, stop)
        repeat_in_background("run the routine checks", self.run_checks, 2, stop)

        while not stop.is_set():
            self.signals.has_news.wait(1)
            self.rollbacks.step(self.clock)

    def copy_stops(self) -> None:
        self.signals.copy_stops(self.rollbacks.followed, self.clock())

    def update_traffic(self) -> None:
        """Read the exposures, and look for silent variations."""
        now = self.clock()
        flags = [*self.silences.flags(now), *(flag.file for flag in self.tracker.flags())]
        exposures = self._witnesses.traffic.update(self._book, flags, self.rollbacks.followed, now)
        self.traffic_updated_at = now
        if exposures is not None:
            self.silences.update(exposures, self.rollbacks.withdrawn, now)

    def update_readouts(self) -> None:
        """Start and collect readouts, and tell people about new next steps."""
        demands = self._witnesses.readout_demands(self.clock())
        if self._announcer is None:
            with_plan = {flag_key: demand for flag_key, demand in demands.items() if demand.has_plan}
            self.readouts.step(with_plan, self.clock)
            return
        self._announcer.outbox.flush(self.clock())
        self.readouts.step(demands, self.clock)
        for flag_key, newest in self.readouts.newest.copy().items():
            is_new = self._announced.get(flag_key) is not newest.inputs
            self._announced[flag_key] = newest.inputs
            if is_new and not newest.result.is_outdated and not self._has_rollback_since(newest.result):
                self._announcer.announce_if_changed(newest.result, self.clock())

    def run_checks(self) -> None:
        self.record_presence()
        if self.access:
            self.access.step(self.clock())
        self._team_checks.check_owners(self._book, self.clock())

    def record_presence(self) -> None:
        """Tell readers that a responder is running: once a minute, and when an access check or a silence has news."""
        access = dict(self.access.results) if self.access else {}
        variations = self.silences.variations
        silences = [(state.noticed_at, state.has_witnesses) for state in variations if state.noticed_at]
        state = (self.succeeded_at // MINUTE, access, silences)
        if not self.succeeded_at or state == self._last_presence:
            return

        policy = self._witnesses.policy
        mode: ResponderMode = "rolls_back" if policy.apply else "notifies"
        seen_at = to_datetime(self.succeeded_at)
        presence = ResponderPresence(seen_at, mode, access, policy.splits is not None, variations, policy.project)
        with self._failures.attempt("tell the status and the pages that the responder is working"):
            if policy.project:  # before the write, which replaces the other responder's presence
                self._team_checks.check_responders(read_presences(self._witnesses.storage), self.clock())
            write_presence(self._witnesses.storage, presence)
            self._last_presence = state
        self.health.variations = variations  # only now, since readouts learn of a silence from the lake

    def _has_rollback_since(self, readout: BaseReadout) -> bool:
        """Return whether a rollback has changed the flag since the readout began. Its advice is outdated then."""
        rollbacks = (rollback for rollback in self.rollbacks.followed if rollback.flag_key == readout.flag_key)
        return any(to_datetime(rollback.changed_at) > readout.now for rollback in rollbacks)

    def _owner_of(self, flag_key: str) -> str | None:
        contract = self._book.flags.get(flag_key) or self.rollbacks.book.flags.get(flag_key)
        return contract.owner if contract else None
