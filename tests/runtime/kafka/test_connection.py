"""How clients connect: none of them creates a topic, and all get certificates and tokens."""

import asyncio
import base64
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest
from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaConnectionError
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from contracts.errors import KafkaUnavailable, LoginRefused, SettingsError
from evidence_client import KafkaPublisher, Message
from evidence_client.msk import iam_tokens
from runtime.kafka.connection import TokenProvider, aiokafka_options
from runtime.settings import Settings, load
from runtime.tokens import AccessToken, TokenCache
from tests.support.kafka.certificates import KEY_PASSWORD, make_certificates
from tests.support.kafka.mock_brokers import mock_brokers
from tests.support.kafka.unsecured_token import unsecured_token
from tests.support.lake.object_stores import CREDENTIALS

MISSING = "exposure"  # misspelt


def subscribe(settings: Settings) -> None:
    async def subscribing() -> None:
        client = AIOKafkaClient(**aiokafka_options(settings))  # that of the consumers
        await client.bootstrap()
        await client.set_topics([MISSING])
        await client.close()

    asyncio.run(subscribing())


def produce(settings: Settings) -> None:
    producer = Producer({**settings.librdkafka(), "topic.metadata.propagation.max.ms": 100})
    producer.produce(MISSING, b"{}")
    assert producer.flush(10) == 0


def publish(settings: Settings) -> None:
    configuration = {"bootstrap.servers": settings.bootstrap_servers, "topic.metadata.propagation.max.ms": 100}
    publisher = KafkaPublisher(configuration, topics=dict.fromkeys(("exposure", "outcome", "guardrail"), MISSING))  # type: ignore[arg-type]
    publisher.publish(Message("exposure", b"unit", b"{}"))
    assert publisher.flush(10) == 0
    publisher.close(1)


@pytest.mark.parametrize("use", [subscribe, produce, publish])
def test_no_client_creates_a_topic(settings_for: Callable[..., Settings], use: Callable[[Settings], None]) -> None:
    """Brokers that create topics on demand, as those of a laptop do, would give them one partition."""
    with mock_brokers(["exposures"], [], 0) as address:
        use(settings_for(address))
        assert set(AdminClient({"bootstrap.servers": address}).list_topics(timeout=10).topics) == {"exposures"}


def test_aiokafka_gets_the_current_token_and_its_extensions() -> None:
    provider = TokenProvider(TokenCache(lambda: AccessToken("one", time.time() + 60), {"logicalCluster": "lkc-1"}))
    assert asyncio.run(provider.token()) == "one"
    assert provider.extensions() == {"logicalCluster": "lkc-1"}


def test_aiokafka_tries_again_if_there_is_no_token() -> None:
    """Any error that is not one of aiokafka's own types would end its background tasks."""

    def refuse() -> AccessToken:
        raise KafkaUnavailable("no token")

    with pytest.raises(KafkaConnectionError, match="no token") as error:
        asyncio.run(TokenProvider(TokenCache(refuse)).token())
    assert error.value.retriable


def test_plain_connection_has_no_tls_context() -> None:
    assert aiokafka_options(Settings())["ssl_context"] is None


def test_the_tls_context_loads_the_ca_and_the_client_certificate(tmp_path: Path) -> None:
    """The context trusts only this authority and checks the broker's host name."""
    files = make_certificates(tmp_path)
    settings = Settings(
        kafka_security_protocol="SSL",
        kafka_ssl_ca=files.ca,
        kafka_ssl_cert=files.client,
        kafka_ssl_key=files.client_key,
        kafka_ssl_key_password=KEY_PASSWORD,
    )
    context = aiokafka_options(settings)["ssl_context"]
    assert len(context.get_ca_certs()) == 1
    assert context.check_hostname


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        pytest.param({"kafka_ssl_ca": "missing.pem"}, "EVIDENCE_KAFKA_SSL_CA=missing.pem", id="no-authority"),
        pytest.param({"kafka_ssl_cert": "missing.pem"}, "EVIDENCE_KAFKA_SSL_CERT=missing.pem", id="no-certificate"),
        pytest.param({"kafka_ssl_key_password": "wrong"}, "EVIDENCE_KAFKA_SSL_KEY=", id="wrong-password-of-the-key"),
        pytest.param({"kafka_ssl_key_password": None}, "EVIDENCE_KAFKA_SSL_KEY=", id="no-password-of-the-key"),
    ],
)
def test_unreadable_certificates_are_named(tmp_path: Path, broken: dict[str, str], expected: str) -> None:
    files = make_certificates(tmp_path)
    fields = {
        "kafka_security_protocol": "SSL",
        "kafka_ssl_ca": files.ca,
        "kafka_ssl_cert": files.client,
        "kafka_ssl_key": files.client_key,
        "kafka_ssl_key_password": KEY_PASSWORD,
    }
    with pytest.raises(SettingsError, match=expected) as error:
        aiokafka_options(load(**(fields | broken)))
    assert KEY_PASSWORD not in str(error.value)


# tokens


class Source:
    """Gives numbered tokens that live for 100 s, unless it is broken."""

    def __init__(self) -> None:
        self.now, self.given, self.broken = 1_000.0, 0, False

    def fetch(self) -> AccessToken:
        if self.broken:
            raise KafkaUnavailable("no token")
        self.given += 1
        return AccessToken(f"token {self.given}", self.now + 100)


@pytest.fixture
def source() -> Source:
    return Source()


@pytest.fixture
def tokens(source: Source) -> TokenCache:
    return TokenCache(source.fetch, clock=lambda: source.now)


def test_a_token_is_renewed_before_it_expires(source: Source, tokens: TokenCache) -> None:
    given = {}
    for source.now in (1_000, 1_074, 1_075, 1_149, 1_150):
        given[source.now] = tokens.current().value
    assert given == {1_000: "token 1", 1_074: "token 1", 1_075: "token 2", 1_149: "token 2", 1_150: "token 3"}


def test_the_previous_token_is_used_while_renewal_fails(
    source: Source, tokens: TokenCache, caplog: pytest.LogCaptureFixture
) -> None:
    tokens.current()
    source.now, source.broken = 1_080, True
    assert tokens.current().value == "token 1"
    assert "no token; the last token is valid for 20 s" in caplog.text
    source.now = 1_100
    with pytest.raises(KafkaUnavailable, match="no token"):
        tokens.current()
    source.broken = False
    assert tokens.current().value == "token 2"


def test_tokens_are_hidden_in_string_representations() -> None:
    assert "secret" not in repr(AccessToken("secret", 0))


def token_from(**source: str) -> AccessToken:
    """Return the token of a connection with these settings."""
    sasl = {"kafka_security_protocol": "SASL_SSL", "kafka_sasl_mechanism": "OAUTHBEARER"}
    return load(**sasl, **source).tokens().current()


# commands


def by_command(program: str) -> AccessToken:
    return token_from(kafka_token_command=f"{sys.executable} -c '{program}'")


def test_the_expiry_is_read_from_a_token_that_a_command_prints() -> None:
    token = unsecured_token(1_000)
    assert by_command(f'print("{token}")').value == token
    assert by_command(f'print("{token}")').expires_at == pytest.approx(time.time() + 1_000, abs=60)


def test_a_token_command_may_print_a_token_endpoint_response() -> None:
    token = by_command('print("""{"access_token": "t", "expires_in": 3600}""")')
    assert token.value == "t"
    assert token.expires_at == pytest.approx(time.time() + 3_600, abs=60)


@pytest.mark.parametrize(
    ("program", "why"),
    [
        pytest.param("import sys; sys.exit(3)", "it ends with exit code 3: no error output", id="fails"),
        pytest.param(
            'raise OSError("log in first")', "it ends with exit code 1: OSError: log in first", id="fails with a reason"
        ),
        pytest.param('print("please log in")', "there is no token in its output", id="prints something else"),
        pytest.param('print("{}")', "there is no token in its output", id="prints an empty answer"),
        pytest.param("", "there is no token in its output", id="prints nothing"),
    ],
)
def test_a_command_without_a_token_is_an_error_of_one_line(program: str, why: str) -> None:
    with pytest.raises(KafkaUnavailable) as error:
        by_command(program)
    assert str(error.value) == f"no token from EVIDENCE_KAFKA_TOKEN_COMMAND ({why}); correct it, and try it in a shell"


def test_a_command_that_does_not_exist_is_an_error() -> None:
    with pytest.raises(KafkaUnavailable, match="No such file"):
        token_from(kafka_token_command="no-such-command --token")


# OpenID


@pytest.fixture
def provider() -> Iterator[tuple[str, list[Any]]]:
    """Give the URL of a token endpoint that knows one client, and what it was asked."""
    asked: list[Any] = []

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            login = base64.b64decode(self.headers["Authorization"].removeprefix("Basic ")).decode()
            asked.append(form)
            known = login == "the%20pipeline:s%2Fcret"
            answer = {"access_token": "t", "expires_in": 60} if known else {"error_description": "unknown client"}
            self.send_response(200 if known else 401)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Endpoint) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.05])
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/token", asked
        server.shutdown()
        thread.join()


def by_provider(url: str, secret: str) -> AccessToken:
    client = {"kafka_sasl_username": "the pipeline", "kafka_sasl_password": secret}
    return token_from(**client, kafka_token_url=url, kafka_token_scope="kafka")


def test_an_openid_provider_gives_a_token(provider: tuple[str, list[Any]]) -> None:
    url, asked = provider
    assert by_provider(url, "s/cret").value == "t"
    assert asked == [{"grant_type": ["client_credentials"], "scope": ["kafka"]}]


def test_a_token_error_includes_the_reason_from_the_provider(provider: tuple[str, list[Any]]) -> None:
    with pytest.raises(LoginRefused, match=r"no token from http.*\(it answers 401: unknown client\); correct") as error:
        by_provider(provider[0], "wrong")
    assert "wrong" not in str(error.value)


# Amazon MSK


def test_iam_signs_tokens_for_amazon_msk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Signing takes credentials, but no network."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    ours = token_from(kafka_msk_region="eu-west-1")
    theirs, expires_at = iam_tokens("eu-west-1")("")
    for value in (ours.value, theirs):
        assert "kafka.eu-west-1.amazonaws.com" in base64.urlsafe_b64decode(value + "=" * (-len(value) % 4)).decode()
    assert ours.expires_at == pytest.approx(expires_at, abs=60) == pytest.approx(time.time() + 900, abs=60)


def test_no_credentials_for_amazon_msk_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_nothing(_: str) -> None:
        raise AttributeError("'NoneType' object has no attribute 'access_key'")

    monkeypatch.setattr("aws_msk_iam_sasl_signer.MSKAuthTokenProvider.generate_auth_token", find_nothing)
    with pytest.raises(KafkaUnavailable, match=r"Amazon MSK in eu-west-2 \(no credentials found\); give this process"):
        token_from(kafka_msk_region="eu-west-2")


def test_the_error_for_missing_msk_support_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "aws_msk_iam_sasl_signer", None)
    with pytest.raises(SettingsError, match=r"pip install 'evidence-pipeline\[msk\]'"):
        token_from(kafka_msk_region="eu-west-3")
