"""Encryption, authentication and permissions: all Kafka clients use the same settings and documented permissions."""

import ssl
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from contracts.errors import TlsFailure
from runtime.kafka.connection import tls_failure
from runtime.kafka.topics import await_brokers
from runtime.settings import Settings
from tests.support.deployment.deployment import Deployment, exposure, pair
from tests.support.kafka import unsecured_token
from tests.support.kafka.brokers import PASSWORD, USERNAME, ApacheKafka
from tests.support.kafka.certificates import KEY_PASSWORD, make_certificates
from tests.support.kafka.security import RIGHTS, allow, secure_settings


def _mutual(broker: ApacheKafka) -> dict[str, Any]:
    certificates = broker.certificates
    return {
        "kafka_security_protocol": "SSL",
        "kafka_ssl_ca": certificates.ca,
        "kafka_ssl_cert": certificates.client,
        "kafka_ssl_key": certificates.client_key,
        "kafka_ssl_key_password": KEY_PASSWORD,
    }


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("address", "settings"),
    [
        pytest.param("secure", lambda broker: secure_settings(broker, "SCRAM-SHA-256"), id="SASL_SSL"),
        pytest.param("mutual", _mutual, id="mutual TLS"),
    ],
)
def test_facts_and_dead_letters_are_written_over_tls(
    apache: ApacheKafka,
    deploy: Callable[..., Deployment],
    address: str,
    settings: Callable[[ApacheKafka], dict[str, Any]],
) -> None:
    deployment = deploy(getattr(apache, address), **settings(apache))
    deployment.publish([*pair("u1", 0), exposure("u2", 0, eventId=[7])])
    deployment.read_to_end("--close-windows")
    assert [(fact["unit_id"], fact["outcomes"]) for fact in deployment.facts()] == [("u1", 1)]
    assert [letter.reason for letter in deployment.letters()] == ["schema_violation"]


def test_a_wrong_password_stops_the_worker_with_a_one_line_error(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.secure, **secure_settings(apache, "PLAIN"))
    ended = deployment.with_settings(kafka_sasl_password="wrong").evidence("worker")
    assert ended.returncode == 3
    assert ended.stderr.startswith("evidence: ")
    assert "correct EVIDENCE_BOOTSTRAP_SERVERS and EVIDENCE_KAFKA_*" in ended.stderr
    assert "Traceback" not in ended.stderr


def test_a_private_ca_is_accepted_with_the_tls_defaults_of_python_3_13(
    apache: ApacheKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ssl.create_default_context(cafile=apache.certificates.ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)
    assert tls_failure(Settings(bootstrap_servers=apache.secure, **secure_settings(apache, "PLAIN"))) is None


def test_both_clients_reject_another_authority_as_a_tls_failure(apache: ApacheKafka, tmp_path: Path) -> None:
    fields = secure_settings(apache, "PLAIN") | {"kafka_ssl_ca": make_certificates(tmp_path).ca}
    settings = Settings(bootstrap_servers=apache.secure, **fields)
    assert "the TLS handshake with" in str(tls_failure(settings))
    with pytest.raises(TlsFailure, match="certificate verify failed"):
        await_brokers(settings.librdkafka())


def _by_token(broker: ApacheKafka, life_s: int = 600) -> dict[str, Any]:
    return {
        "kafka_security_protocol": "SASL_SSL",
        "kafka_sasl_mechanism": "OAUTHBEARER",
        "kafka_token_command": f"{sys.executable} {unsecured_token.__file__} {life_s}",
        "kafka_ssl_ca": broker.certificates.ca,
    }


@pytest.mark.nightly
def test_a_worker_keeps_running_after_its_token_expires(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    """The broker ends a connection when its token expires."""
    life_s = 16  # a token is used until a quarter of this is left, and a busy machine needs seconds to log in
    deployment = deploy(apache.secure, **_by_token(apache, life_s))
    with deployment.worker() as worker:
        deployment.publish(pair("u1", 0))
        worker.until(lambda: deployment.passed() == 2, "the first records")
        time.sleep(life_s)
        deployment.publish([*pair("u2", 0), exposure("u3", 0, eventId=[7])])
        worker.until(lambda: deployment.passed() == 5, "the records after the token's end")
    assert [letter.reason for letter in deployment.letters()] == ["schema_violation"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("settings", "secret"),
    [
        pytest.param(lambda broker: secure_settings(broker, "PLAIN"), PASSWORD, id="password"),
        pytest.param(_by_token, unsecured_token.unsecured_token(0)[:20], id="token"),
    ],
)
def test_no_log_line_has_the_secret(
    apache: ApacheKafka,
    deploy: Callable[..., Deployment],
    settings: Callable[[ApacheKafka], dict[str, Any]],
    secret: str,
) -> None:
    deployment = deploy(apache.secure, **settings(apache)).with_settings(log_level="DEBUG")
    deployment.publish([*pair("u1", 0), exposure("u2", 0, eventId=[7])])
    ended = deployment.read_to_end("--close-windows")
    assert [(fact["unit_id"], fact["outcomes"]) for fact in deployment.facts()] == [("u1", 1)]
    assert "SaslAuthenticateRequest" in ended.stderr, "the handshake is logged"
    assert secret not in ended.stderr


def revoke(broker: ApacheKafka, kind: ResourceType, name: str) -> None:
    """Revoke all rights of the user on a topic or group."""
    rules = AclBindingFilter(
        kind, name, ResourcePatternType.LITERAL, f"User:{USERNAME}", None, AclOperation.ANY, AclPermissionType.ANY
    )
    client = AdminClient({"bootstrap.servers": broker.bootstrap})
    for answer in client.delete_acls([rules]).values():
        assert answer.result()


@pytest.mark.nightly
@pytest.mark.parametrize("revoked", ["topic", "group"])
def test_a_revoked_permission_stops_the_worker_with_a_one_line_error(
    apache: ApacheKafka, deploy: Callable[..., Deployment], revoked: str
) -> None:
    deployment = deploy(apache.bootstrap)
    topic, group = deployment.topic("outcome"), deployment.settings.group
    allow(apache, ResourceType.TOPIC, topic, RIGHTS["worker"][0])
    allow(apache, ResourceType.GROUP, group, RIGHTS["worker"][3])
    secure = deployment.with_settings(
        bootstrap_servers=apache.secure, **secure_settings(apache, "PLAIN"), checkpoint_interval="1s"
    )
    kind, name = (ResourceType.TOPIC, topic) if revoked == "topic" else (ResourceType.GROUP, group)
    with secure.worker() as worker:
        deployment.publish(pair("u1", 0))
        worker.wait_for("checkpoint 1")
        revoke(apache, kind, name)
        deployment.publish(pair("u1", 0))
        code, log = worker.wait(), worker.output()
    assert code == 3
    assert "Traceback" not in log
    assert log.splitlines()[-1].startswith(f"evidence: Kafka rejects access to {name}; give the user the permissions ")


@pytest.mark.nightly
def test_a_refused_session_timeout_stops_the_worker_with_a_one_line_error(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """Faust has not started then: it waits for the first partitions."""
    deployment = deploy(apache.bootstrap).with_settings(session_timeout="500ms")
    ended = deployment.evidence("worker")
    assert ended.returncode == 2
    assert ended.stderr.splitlines()[-1].startswith("evidence: EVIDENCE_SESSION_TIMEOUT: the brokers reject it; ")
    assert "Traceback" not in ended.stderr
