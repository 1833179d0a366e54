"""Certificates, passwords and addresses change while processes run. Each goes on, or ends and names the cause."""

import shutil
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from contracts.durations import SECOND
from contracts.errors import KafkaUnavailable
from operations.memory import gc_disabled
from runtime.clock import Clock
from runtime.kafka import credential_watch
from runtime.kafka.credential_watch import CredentialWatch
from runtime.kafka.producer import OutgoingRecord
from runtime.kafka.standby_producer import StandbyProducer
from runtime.kafka.topic_reader import KafkaReader, TopicTail
from runtime.kafka.topics import await_brokers
from tests.support import commands
from tests.support.commands import environment, running
from tests.support.deployment.deployment import exposure, guardrail
from tests.support.flag_services.apis import webhook
from tests.support.kafka.certificates import KEY_PASSWORD, make_certificates
from tests.support.kafka.movable_broker import PRODUCE, MovableBroker
from tests.support.kafka.security import secure_settings
from tests.support.pipeline.lab import FLAG
from tests.support.relay.deployment import CALLS, call
from tests.support.waiting import until

PATIENCE_S = 8
GUARDED_FLAG = FLAG + "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n"


def with_login(deployment, broker, monkeypatch, patience_s=PATIENCE_S):
    """Return a deployment whose processes log in at the proxy, and check their credentials every second."""
    quick_checks = f"import {credential_watch.__name__} as watch; watch.CHECK_INTERVAL_S = 1"
    quick_checks += f"; watch.MAX_FETCH_SILENCE = {patience_s * SECOND}"
    monkeypatch.setattr(commands, "EVIDENCE", (sys.executable, "-c", f"{quick_checks}; {commands.EVIDENCE[-1]}"))
    login = {"kafka_sasl_mechanism": "PLAIN", "kafka_sasl_username": "ada", "kafka_sasl_password": "old"}
    return deployment.with_settings(
        bootstrap_servers=broker.bootstrap, kafka_security_protocol="SASL_PLAINTEXT", **login
    )


@pytest.mark.nightly
def test_the_worker_and_the_relay_find_a_brokers_new_address(apache, relayed):
    deployment, topic = relayed.deployment, relayed.source("calls", CALLS)
    with (
        closing(MovableBroker(apache)) as broker,
        deployment.with_settings(bootstrap_servers=broker.bootstrap).worker() as worker,
        relayed.relaying(bootstrap_servers=broker.bootstrap),
    ):
        relayed.publish(topic, [call(1)])
        worker.until(lambda: deployment.passed() == 2, "the first records")
        broker.move()
        relayed.publish(topic, [call(2)])
        worker.until(lambda: deployment.passed() == 4, "the records after the move")


@pytest.mark.nightly
def test_a_reader_that_stays_connected_finds_a_brokers_new_address(apache, on_apache):
    producer, topic = on_apache.producer(), on_apache.topic("exposure")
    with closing(MovableBroker(apache)) as broker:
        settings = on_apache.with_settings(bootstrap_servers=broker.bootstrap).settings
        tail = TopicTail(KafkaReader(settings, stays_connected=True), topic, look_back=1)
        for value in (b"before", b"after"):
            producer.produce(topic, value, b"ada")
            producer.flush(30)
            assert [record.value for _, records in tail.read() for record in records] == [value]
            broker.move()


@pytest.mark.nightly
def test_refused_logins_end_a_process_once_its_clients_fail_and_the_responder_tells_people_once(
    apache, relayed, monkeypatch
):
    broker = MovableBroker(apache)
    deployment = with_login(relayed.deployment, broker, monkeypatch)
    topic = relayed.source("calls", CALLS)
    relayed.publish(topic, [call(1)])

    chat = webhook()
    with ExitStack() as stack:
        stack.enter_context(closing(broker))
        channel = stack.enter_context(chat.serving()).replace("http", "json")
        respond = ["respond", "--no-readouts", "--notify", channel]
        processes = {}
        for arguments in (["worker"], ["relay"], respond):
            log = deployment.home / f"{arguments[0]}.log"
            processes[log] = stack.enter_context(running(environment(deployment.settings), *arguments, log=log))
        until(lambda: deployment.passed() == 2 and (deployment.home / "lake" / "responders").exists(), 120)
        assert [process.poll() for process in processes.values()] == [None] * 3

        broker.refuses_logins = True  # open connections keep working
        refused_until = time.monotonic() + 2 * PATIENCE_S
        worker, *others = processes.values()
        relayed.publish(topic, [call(2)])
        until(lambda: relayed.deployment.passed() == 4, 120)
        assert worker.wait(120) == 3  # it logs in to read the relay's progress, without which no window closes
        until(lambda: time.monotonic() > refused_until or any(process.poll() for process in others), 120)
        assert [process.poll() for process in others] == [None] * 2

        broker.move()
        for log, process in processes.items():
            assert process.wait(120) == 3
            assert "Kafka refuses the login" in log.read_text().splitlines()[-1]
            assert "Traceback" not in log.read_text()
        restarted = deployment.evidence(*respond)
    assert restarted.returncode == 3
    assert str(chat.changes).count("The responder cannot log in to Kafka") == 1


@pytest.mark.nightly
def test_a_responder_follows_traffic_and_signals_while_only_new_logins_are_refused(apache, deploy, monkeypatch):
    guarded = deploy(apache.bootstrap, flag=GUARDED_FLAG)
    guarded.read_to_end()
    producer = guarded.producer()
    log = guarded.home / "respond.log"

    def has_exited_in_traffic():
        producer.produce(guarded.topic("exposure"), b"{}", b"ada")
        producer.flush(30)
        return responder.poll() is not None

    with closing(MovableBroker(apache)) as broker:
        settings = with_login(guarded, broker, monkeypatch).settings
        with running(environment(settings), "respond", "--no-readouts", log=log) as responder:
            until(lambda: has_exited_in_traffic() or (guarded.home / "lake" / "responders").exists(), 120)
            followed_until = time.monotonic() + 3  # the responder reads the traffic every two seconds
            until(lambda: has_exited_in_traffic() or time.monotonic() > followed_until, 120)

            broker.refuses_logins = True
            producer.produce(settings.signals_topic, b"junk")
            refused_until = time.monotonic() + 3 * PATIENCE_S
            until(lambda: has_exited_in_traffic() or time.monotonic() > refused_until, 120)
            assert responder.poll() is None, log.read_text()
            assert "it is not a rollback signal" in log.read_text()
            assert "cannot read the" not in log.read_text()

            broker.move()
            assert responder.wait(120) == 3
    assert "Kafka refuses the login" in log.read_text().splitlines()[-1]


@pytest.mark.nightly
def test_a_worker_publishes_a_signal_while_only_new_logins_are_refused(apache, deploy, monkeypatch):
    guarded = deploy(apache.bootstrap, flag=GUARDED_FLAG)
    guarded.publish([exposure("a", 12)])
    with closing(MovableBroker(apache)) as broker, with_login(guarded, broker, monkeypatch).worker() as worker:
        worker.until(lambda: guarded.passed() == 1, "the first record")
        broker.refuses_logins = True
        worker.wait_for("new connections to Kafka fail")

        guarded.publish([guardrail("a", 12.1)])
        worker.until(guarded.signals, "a signal")
        assert "cannot send rollback signals" not in worker.output()


@pytest.mark.nightly
def test_a_worker_that_has_no_connection_for_a_signal_exits_at_once(apache, deploy, monkeypatch):
    guarded = deploy(apache.bootstrap, flag=GUARDED_FLAG)
    guarded.publish([exposure("a", 12)])
    log = guarded.home / "worker.log"
    with closing(MovableBroker(apache)) as broker:
        settings = with_login(guarded, broker, monkeypatch, patience_s=600).settings
        with running(environment(settings), "worker", log=log) as worker:
            until(lambda: guarded.passed() == 1, 120)
            broker.refuses_logins = True
            broker.dropped_requests = {PRODUCE}  # as if the broker had closed the idle connection

            guarded.publish([guardrail("a", 12.1)])
            assert worker.wait(50) == 3
    assert "evidence: Kafka refuses the login" in log.read_text()


@pytest.mark.nightly
def test_a_standby_producer_knows_when_it_has_lost_a_broker(apache, on_apache, monkeypatch):
    monkeypatch.setattr("runtime.kafka.standby_producer._STATISTICS_INTERVAL_MS", 100)
    standby = StandbyProducer(Clock().mono, lambda: True)
    with (
        closing(MovableBroker(apache)) as broker,
        standby.connected(with_login(on_apache, broker, monkeypatch).settings),
    ):
        record = OutgoingRecord(on_apache.settings.signals_topic, -1, b"route", b"{}", (), Clock().now() // 1_000)
        assert standby.deliver([record]) == ([record], "")
        until(lambda: standby.failing_since is None, 30)

        broker.refuses_logins = True
        broker.move()
        until(lambda: standby.failing_since, 30)

        broker.refuses_logins = False
        until(lambda: standby.failing_since is None, 60)


def client_threads():
    """Return the ID of each Kafka client's main thread. Other tests' clients may start threads for brokers."""
    names = Path("/proc/self/task").glob("*/comm")
    with suppress(FileNotFoundError, ProcessLookupError):  # a thread has just ended
        return {name.parent.name for name in names if name.read_text().strip() == "rdk:main"}
    return client_threads()


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_refused_login_leaves_no_client_that_tries_again(apache, on_apache):
    login = secure_settings(apache, "PLAIN") | {"kafka_sasl_password": "former"}
    watch = CredentialWatch(on_apache.with_settings(bootstrap_servers=apache.secure, **login).settings)
    threads = client_threads()
    with gc_disabled():
        watch.check()
        assert "Kafka refuses the login" in watch.problem
        until(lambda: client_threads() <= threads, 60, "the end of the client's threads")


@pytest.fixture
def mutual(apache, on_apache, tmp_path):
    """Give settings for TLS files that the test may replace, and a function that replaces some of them."""
    folder = tmp_path / "tls"
    folder.mkdir()

    def install(certificates, *names):
        for name in names:
            shutil.copy(getattr(certificates, name), folder / name)

    install(apache.certificates, "ca", "client", "client_key")
    files = {"kafka_ssl_ca": folder / "ca", "kafka_ssl_cert": folder / "client", "kafka_ssl_key": folder / "client_key"}
    deployment = on_apache.with_settings(
        bootstrap_servers=apache.mutual, kafka_security_protocol="SSL", kafka_ssl_key_password=KEY_PASSWORD, **files
    )
    return deployment.settings, install


@pytest.mark.nightly
@pytest.mark.parametrize("names", [["ca"], ["client", "client_key"]], ids=["authority", "certificate"])
def test_refused_tls_files_end_a_process_only_once_they_are_renewed(apache, mutual, tmp_path, names):
    settings, install = mutual
    install(make_certificates(tmp_path), *names)
    watch, responders_watch = CredentialWatch(settings), CredentialWatch(settings, keeps_clients=False)
    assert [watch.check(), watch.check()] == [None, None]
    assert "the TLS handshake with" in watch.problem

    install(apache.certificates, *names)
    assert watch.check() is None
    assert "only with the renewed files" in str(watch.check())
    assert [responders_watch.check(), responders_watch.check()] == [None, None]


def test_a_renewal_ends_no_process_while_its_files_still_work(mutual, tmp_path):
    settings, _ = mutual
    watch = CredentialWatch(settings)
    settings.kafka_ssl_ca.write_text(make_certificates(tmp_path).ca.read_text() + settings.kafka_ssl_ca.read_text())
    assert [watch.check(), watch.check(), watch.problem] == [None, None, ""]


def test_neither_an_outage_nor_a_missing_file_ends_a_process(apache, mutual, tmp_path, monkeypatch):
    settings, install = mutual
    monkeypatch.setattr(credential_watch, "await_brokers", lambda config: await_brokers(config, 0.2))
    watch = CredentialWatch(settings.model_copy(update={"bootstrap_servers": "127.0.0.1:1"}))
    install(make_certificates(tmp_path), "ca")
    assert [watch.check(), watch.check()] == [None, None]
    assert "no Kafka broker answers" in watch.problem

    install(apache.certificates, "ca")
    watch = CredentialWatch(settings)
    settings.kafka_ssl_key.unlink()
    assert [watch.check(), watch.check()] == [None, None]
    assert "correct EVIDENCE_KAFKA_*" in watch.problem


@pytest.mark.nightly
def test_the_cause_replaces_the_errors_of_a_process_that_ends(apache, on_apache, monkeypatch):
    monkeypatch.setattr(credential_watch, "CHECK_INTERVAL_S", 0.01)
    login = secure_settings(apache, "PLAIN") | {"kafka_sasl_password": "former"}
    watch = CredentialWatch(on_apache.with_settings(bootstrap_servers=apache.secure, **login).settings)
    stop = threading.Event()

    def work():
        with watch.watching(lambda _: stop.set(), has_failed_for=lambda _: True):
            stop.wait(60)
            raise KafkaUnavailable("no broker has accepted the last events")

    with pytest.raises(KafkaUnavailable, match="refuses the login"):
        work()
