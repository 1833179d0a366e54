"""Each command works with the permissions that the manual lists for it, and no others, under Kafka's authorizer."""

import json
import re

import pytest
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)

from contracts.dead_letters import DLQ_SUFFIX
from contracts.times import format_time
from responder.rollbacks.signal_feed import publish_copy
from runtime.clock import Clock
from runtime.kafka.relay_progress import RelayWatch, relay_dead_letter_topic, relay_group, retry_group
from runtime.settings import Settings
from tests.support.commands import environment, running
from tests.support.deployment.deployment import Deployment, exposure, guardrail, pair
from tests.support.flag_services.apis import webhook
from tests.support.kafka.brokers import USERNAME
from tests.support.kafka.security import RIGHTS, allow, secure_settings
from tests.support.pipeline.lab import FLAG, NOON
from tests.support.signals.example import SIGNAL
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

RULES = "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n"
SOURCE = "events: [{kind: outcome, set: {event: ticket}, fields: {unitId: user, timestamp: at}}]"
REFUSAL = re.compile("uthoriz|Traceback|rejects access|cannot read its progress|unknown: ")
SOURCES, RELAY_LETTERS, RELAY_GROUPS = 4, 5, 6  # columns of the table


class Company:
    """A deployment with rules, dead letters and a relay."""

    def __init__(self, apache, home):
        self.apache = apache
        self.open = Deployment.make(apache.bootstrap, home, flag=FLAG + RULES, sources=home / "sources")
        self.source = f"tickets-{self.open.settings.group}"
        self.admin = AdminClient({"bootstrap.servers": apache.bootstrap})
        self.admin.create_topics([NewTopic(self.source, 1)])[self.source].result()
        (home / "sources").mkdir()
        (home / "sources" / "tickets.yaml").write_text(f"topic: {self.source}\n{SOURCE}")
        self.publish()
        self.open.evidence("relay", "--stop-at-end")
        self.open.read_to_end()

    def publish(self):
        self.open.publish([*pair("u1", 0), exposure("u2", 0, eventId=[7])])
        self.send(self.source, json.dumps({"user": "u3", "at": format_time(NOON)}), "no JSON")

    def send(self, topic, *values):
        producer = self.open.producer()
        for value in values:
            producer.produce(topic, value)
        assert producer.flush(60) == 0

    def permitted(self, rights, **changes):
        """Return the deployment for a user who has exactly these rights."""
        secure = self.open.with_settings(
            bootstrap_servers=self.apache.secure, **secure_settings(self.apache, "PLAIN"), **changes
        )
        settings, topic, group = secure.settings, ResourceType.TOPIC, ResourceType.GROUP
        columns = [
            (topic, settings.topics),
            (topic, [name + DLQ_SUFFIX for name in settings.topics]),
            (topic, [settings.signals_topic]),
            (group, [settings.group]),
            (topic, [self.source]),
            (topic, [relay_dead_letter_topic(settings)]),
            (group, [relay_group(settings), retry_group(settings)]),
        ]
        any_right = ResourcePatternType.LITERAL, f"User:{USERNAME}", None, AclOperation.ANY, AclPermissionType.ANY
        earlier = [AclBindingFilter(kind, name, *any_right) for kind, names in columns for name in names]
        for answer in self.admin.delete_acls(earlier).values():
            answer.result()
        for (kind, names), operations in zip(columns, rights, strict=True):
            for name in names:
                allow(self.apache, kind, name, operations)
        return secure

    def run(self, command, *options, **changes):
        ended = self.permitted(RIGHTS[command], **changes).evidence(*command.split(), *options)
        assert ended.returncode in {0, 1, 4}, ended.stderr
        assert not REFUSAL.search(ended.stderr + ended.stdout), ended.stderr + ended.stdout
        return ended


@pytest.fixture(scope="module")
def company(apache, tmp_path_factory):
    return Company(apache, tmp_path_factory.mktemp("company"))


OPTIONS = {"dlq dismiss": ["--reason", "schema_violation"], "forget": ["u1"], "topics adopt": ["--yes"]}
OPTIONS["correct"] = ["--since", "2026-06-07T00:00:00Z", "--scale", "resolved=0", "--why", "a test"]
WITH_OWN_TEST = {"worker", "relay", "relay --retry", "relay --retire", "respond", "topics create"}
WITH_OWN_TEST |= {"dlq show", "import", "traffic"}


@pytest.mark.parametrize("command", [command for command in RIGHTS if command not in WITH_OWN_TEST])
def test_the_documented_permissions_are_enough(company, command):
    company.run(command, *OPTIONS.get(command, []))


def test_topics_are_created(company):
    kinds = ("exposures", "outcomes", "guardrails", "signals")
    assert (
        company.run("topics create", **{f"{kind}_topic": f"{kind}-{company.source}" for kind in kinds}).returncode == 0
    )


def test_a_dead_letter_is_shown(company):
    assert company.run("dlq show", "/".join(map(str, company.open.letters()[0].origin))).returncode == 0


def test_records_are_relayed_retried_read_and_signalled(company):
    company.publish()
    company.open.publish([guardrail("u4", 12, "candidate")])
    company.run("relay", "--stop-at-end")
    company.run("relay --retry")
    assert company.run("worker", "--stop-at-end").returncode == 0
    assert company.open.signals()


@pytest.mark.parametrize("lacking", [SOURCES, RELAY_LETTERS, RELAY_GROUPS])
def test_a_worker_that_cannot_see_the_relay_warns_once(company, lacking, caplog):
    rights = ["" if column == lacking else cell for column, cell in enumerate(RIGHTS["worker"])]
    RelayWatch(company.permitted(rights).settings, Clock().now, Clock().mono).refresh()
    assert caplog.text.count("workers cannot read its progress") == 1


def test_status_reports_missing_permissions(company):
    ended = company.permitted([*RIGHTS["status"][:RELAY_GROUPS], ""]).evidence("status", "--json")
    assert ended.returncode in {0, 1}
    assert "give this user Describe on the group" in json.loads(ended.stdout)["relay_unknown"]


def test_a_file_is_imported(company, tmp_path):
    (tmp_path / "events.jsonl").write_bytes(exposure("u5", 0, timestamp=format_time(Clock().now())).value)
    company.publish()  # unread records, which the command compares only if it may read them
    assert company.run("import", str(tmp_path / "events.jsonl")).returncode == 0


def test_traffic_is_published(company, tmp_path):
    before, log = len(company.open.places()), tmp_path / "log"
    (tmp_path / "trial.yaml").write_text(FLAG.replace("route", "trial"))  # a flag without real events
    settings = company.permitted(RIGHTS["traffic"], flags=tmp_path).settings
    with running(environment(settings), "traffic", log=log) as process:
        until(lambda: len(company.open.places()) > before or process.poll() is not None, 120)
        assert process.poll() is None, log.read_text()


def test_a_rollback_is_made_and_checked(company, tmp_path):
    settings, log = company.permitted(RIGHTS["respond"]).settings, tmp_path / "log"
    company.send(settings.signals_topic, SIGNAL.model_copy(update={"time": Clock().now()}).to_bytes())
    command = ["respond", "--apply", "--no-readouts", "--verify-for", "1s", "--grace", "1s", "--service", "webhook"]
    with webhook().serving() as url, running(environment(settings), *command, "--url", url, log=log):

        def has_read_exposures():
            company.open.publish([exposure("u6", 0, "candidate")])
            assert not REFUSAL.search(log.read_text())
            return "exposures continue" in log.read_text()

        until(has_read_exposures, 120)


def test_a_responder_that_may_only_read_signals_merely_warns_about_the_copy_of_a_stop(company, caplog):
    rights = [cell.replace("Read, Write", "Read") for cell in RIGHTS["respond"]]
    publish_copy(company.permitted(rights).settings, SIGNAL)
    assert "let the responder write to" in caplog.text


def test_the_relay_is_retired(company):
    assert company.run("relay --retire").returncode == 0


def test_a_responder_that_may_write_to_no_topic_at_all_merely_warns_too(own_apache, caplog):
    """The broker then refuses its producer an ID, which librdkafka treats as a fatal error."""
    settings = Settings(bootstrap_servers=own_apache.secure, **secure_settings(own_apache, "PLAIN"))
    admin = AdminClient({"bootstrap.servers": own_apache.bootstrap})
    admin.create_topics([NewTopic(settings.signals_topic, 1)])[settings.signals_topic].result()
    allow(own_apache, ResourceType.TOPIC, "*", "Read")
    allow(own_apache, ResourceType.BROKER, "kafka-cluster", "Describe")

    publish_copy(settings, SIGNAL)
    assert re.search("authorization failed; let the responder write to", caplog.text)
