"""A responder on a simulated clock, for a flag without a release plan."""

from pathlib import Path

from contracts.durations import MINUTE
from responder.flag_services import flag_service
from responder.notifications.notifier import Notifier
from responder.policy import ResponsePolicy
from responder.respond.process import ResponderConnections, ResponderProcess
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.storage import open_storage
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import FLAG, exposure
from tests.support.pipeline.records import a_record
from tests.support.rehearsal import Inbox
from tests.support.signals.example import DAY, SIGNAL
from tests.support.waiting import until

NO_HEALTHIER = {"evidence": SIGNAL.evidence.model_copy(update={"numbers": {"target_is_healthier": 0}})}


class Scene:
    """A responder, its topics, and the webhook that rolls back."""

    def __init__(self, folder, hook, url):
        (folder / "route.yaml").write_text(FLAG)
        self.settings = Settings(lake=str(folder / "lake"), flags=folder)
        open_lake(open_storage(self.settings.lake), lambda: "lake")
        self.hook = hook
        self.service = flag_service("webhook", url=url, token="", project="", environment="")
        self.topics = MemoryReader({"rollback_signals": {0: []}, "exposures": {0: []}, "outcomes": {0: []}})
        self.now = SIGNAL.time + 200 * DAY
        self.statuses = []
        self.inbox = Inbox()
        self.start()

    def start(self, *channels, apply=True, storage=None, **connections):
        policy = ResponsePolicy(self.service, apply, MINUTE, 2 * MINUTE, "https://evidence.example.com/")
        world = ResponderConnections(
            storage=storage or open_storage(self.settings.lake),
            open_reader=lambda: self.topics,
            release_service=self.service,
            publish=None,
            compute=None,
            notifier=Notifier(channels) if channels else self.inbox,
            show=lambda update: self.statuses.append(update.status),
            clock=lambda: self.now,
            **connections,
        )
        self.process = ResponderProcess(self.settings, policy, world)

    def record_deliveries(self):
        """Let the responder note in the lake that it has sent its notifications. An earlier restart is a crash."""

        def are_recorded():
            self.process.rollbacks.step(lambda: self.now)
            return all(claim.with_suffix("").exists() for claim in Path(self.settings.lake).rglob("*.claim-*"))

        until(are_recorded, what="the records of the notifications")

    def publish(self, topic, value, **fields):
        log = self.topics.logs[topic][0]
        log.append(a_record(value, len(log), timestamp=self.now // 1000, **fields))

    def signal(self, **changes):
        self.publish("rollback_signals", SIGNAL.model_copy(update={"time": self.now, **changes}).to_bytes())

    def after(self, minutes, serving="control", **fields):
        """Let time pass with traffic of one variation; return what was reported."""
        self.statuses.clear()
        for _ in range(round(minutes * 12)):
            self.now += MINUTE // 12
            if serving:
                self.publish("exposures", exposure("conv_1", 0, serving, **fields))
            self.process.signals.read(self.now)
            self.process.update_traffic()
            self.process.rollbacks.step(lambda: self.now)
        return self.statuses

    def skip(self, minutes):
        """Let time pass without traffic, in one step."""
        self.process.signals.read(self.now)
        self.process.rollbacks.step(lambda: self.now)
        self.now += minutes * MINUTE
        self.process.health.refresh(self.now)
        self.process.signals.read(self.now)
        self.process.rollbacks.step(lambda: self.now)


def burst(scene, minutes=10, **fields):
    """Raise a signal that ends after two minutes, and wait."""
    about = {"id": f"{scene.now:x}", "time": scene.now, **fields}
    scene.signal(**about)
    scene.skip(1)
    scene.skip(1)
    scene.signal(**about, ended=scene.now)
    scene.skip(minutes - 2)
