"""Servers with a certificate of a private authority are trusted if the system trusts it, and only then."""

import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import StreamRequestHandler
from urllib.parse import urlsplit

import pytest

from contracts.errors import KafkaUnavailable
from responder.flag_services.api import ApiClient
from responder.flag_services.rollback import FlagServiceUnavailable
from responder.notifications import notifier
from responder.notifications.notifier import Notification, Notifier
from runtime.tls import tls_context
from runtime.tokens import TokenSource, tokens_for
from tests.support.kafka.certificates import make_certificates


class Endpoint(BaseHTTPRequestHandler):
    """Answers every request with a token."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(b'{"access_token": "t", "expires_in": 60}')

    def do_POST(self):
        self.do_GET()


class Mailbox(StreamRequestHandler):
    """Accepts every email."""

    def handle(self):
        self.wfile.write(b"220 ready\r\n")
        for command in self.rfile:
            if command.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                next(line for line in self.rfile if line == b".\r\n")
            self.wfile.write(b"250 ok\r\n")


@pytest.fixture
def certificates(tmp_path):
    return make_certificates(tmp_path)


@pytest.fixture
def url(certificates):
    with serve(Endpoint, certificates) as address:
        yield f"https://{address}"


@contextmanager
def serve(handler, certificates, host="127.0.0.1"):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificates.broker)
    with HTTPServer((host, 0), handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"{host}:{server.server_port}"
        server.shutdown()


def test_a_flag_service_may_have_a_private_authority(url, certificates, monkeypatch):
    with pytest.raises(FlagServiceUnavailable, match="SSLCertVerificationError"):
        ApiClient(url, {}).get("/")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    assert ApiClient(url, {}).get("/")["access_token"] == "t"


def test_a_flag_service_may_be_trusted_without_the_root_of_its_chain(url, certificates, monkeypatch, tmp_path):
    own_certificate = tmp_path / "trusted.pem"
    monkeypatch.setenv("SSL_CERT_FILE", str(own_certificate))

    own_certificate.write_text(certificates.client.read_text())
    with pytest.raises(FlagServiceUnavailable, match="SSLCertVerificationError"):
        ApiClient(url, {}).get("/")
    own_certificate.write_text(ssl.get_server_certificate(("127.0.0.1", urlsplit(url).port)))
    assert ApiClient(url, {}).get("/")["access_token"] == "t"


def test_a_token_endpoint_may_have_a_private_authority(url, certificates, monkeypatch):
    tokens = tokens_for(TokenSource(None, None, url, None, "pipeline", "secret", ""))
    with pytest.raises(KafkaUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
        tokens.current()
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    assert tokens.current().value == "t"


@pytest.mark.slow
@pytest.mark.parametrize("is_trusted", [True, False])
@pytest.mark.parametrize(
    ("handler", "channel"),
    [
        (Endpoint, "jsons://{}"),
        (Mailbox, "mailtos://{}?mode=ssl&smtp=127.0.0.1&from=a@example.com&to=b@example.com"),
    ],
    ids=["webhook", "email"],
)
def test_a_channel_may_have_a_private_authority(certificates, monkeypatch, caplog, handler, channel, is_trusted):  # noqa: PLR0917
    if is_trusted:
        monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    with serve(handler, certificates) as address:
        assert is_delivered(channel.format(address), monkeypatch) is is_trusted
    assert ("its certificate is not trusted" in caplog.text) is not is_trusted


@pytest.mark.slow
def test_a_channel_with_the_certificate_of_another_name_is_rejected(certificates, monkeypatch, caplog):
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    with serve(Endpoint, certificates, "127.0.0.2") as address:
        assert not is_delivered(f"jsons://{address}/secret", monkeypatch)
    assert "its certificate is for another name" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.slow
def test_the_status_of_a_refusal_is_logged(certificates, monkeypatch, caplog):
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.ca))
    with serve(BaseHTTPRequestHandler, certificates) as address:
        assert not is_delivered(f"jsons://{address}", monkeypatch)
    assert "HTTP status 501" in caplog.text


@pytest.mark.slow
def test_notifications_add_no_authority_to_a_named_file(certificates):
    Notifier(["json://127.0.0.1:1"])
    assert len(tls_context(certificates.ca).get_ca_certs()) == 1


def is_delivered(url, monkeypatch):
    monkeypatch.setattr(notifier, "_PAUSES_S", [0])
    monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
    channels, finished = Notifier([url]), threading.Event()
    channels.send(Notification("Rolled back", ["Most requests failed."], "", needs_action=True), finished.set)
    assert finished.wait(60)
    return not channels.failed_at[1]
