"""How clients connect to the brokers: aiokafka's settings, and the tokens of SASL OAUTHBEARER for all clients.

Tokens come from Amazon's IAM, from an OpenID provider, or are printed by a command. All clients of a process share one
`Tokens`, which gets the next token before the last one expires.

This module replaces a private name of aiokafka, and tests/pipeline/read/test_connection.py fails when an upgrade moves
it: `aiokafka.client.MetadataRequest`.
"""

import asyncio
import base64
import binascii
import json
import logging
import shlex
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError, URLError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen

import aiokafka.client
from aiokafka.abc import AbstractTokenProvider
from aiokafka.errors import KafkaConnectionError
from aiokafka.protocol.metadata import MetadataRequest

from contracts.errors import KafkaUnavailable, SettingsError
from pipeline.settings import Settings
from sinks.extras import remedy

log = logging.getLogger(__name__)

TOKEN_TIMEOUT_S: Final = 30.0
"""How long a command or provider may take."""

RENEW_AT: Final = 0.75
"""The part of a token's life after which the next one is fetched; librdkafka asks for it at 0.8."""

UNKNOWN_LIFE_S: Final = 300.0
"""How long a token is used that does not say when it expires."""


# Otherwise a consumer that asks for a topic creates it, with one partition, if the brokers allow that.
aiokafka.client.MetadataRequest = partial(MetadataRequest, allow_auto_topic_creation=False)


def connection(settings: Settings) -> dict[str, Any]:
    """Return the connection settings for aiokafka, with passwords in clear text.

    Raises SettingsError for a certificate file that is missing or wrong.
    """
    mechanism, password = settings.kafka_sasl_mechanism or "PLAIN", settings.kafka_sasl_password
    return {
        "bootstrap_servers": settings.bootstrap_servers,
        "security_protocol": settings.kafka_security_protocol,
        "ssl_context": _ssl_context(settings) if settings.encrypted else None,
        "sasl_mechanism": mechanism,
        "sasl_plain_username": settings.kafka_sasl_username,
        "sasl_plain_password": password and password.get_secret_value(),
        "sasl_oauth_token_provider": tokens_for(settings) if mechanism == "OAUTHBEARER" else None,
    }


def _ssl_context(settings: Settings) -> ssl.SSLContext:
    ca, cert, key = settings.kafka_ssl_ca, settings.kafka_ssl_cert, settings.kafka_ssl_key
    try:
        context = ssl.create_default_context(cafile=ca)
    except OSError as error:
        raise SettingsError(
            f"EVIDENCE_KAFKA_SSL_CA={ca}: cannot read certificates ({error.strerror}); name a PEM file"
        ) from error
    if cert is not None:
        password = settings.kafka_ssl_key_password
        try:
            # a callable, or OpenSSL would ask for the password of an encrypted key on the terminal
            context.load_cert_chain(cert, key, lambda: password.get_secret_value() if password else "")
        except OSError as error:
            raise SettingsError(
                f"EVIDENCE_KAFKA_SSL_CERT={cert}, EVIDENCE_KAFKA_SSL_KEY={key}: cannot read the client's certificate "
                f"and key ({error.strerror or type(error).__name__}); name PEM files that belong together"
            ) from error
    return context


@dataclass(frozen=True, slots=True)
class Token:
    """A token, valid until `expires_at` (s)."""

    value: str = field(repr=False)
    expires_at: float


class Tokens(AbstractTokenProvider):  # type: ignore[misc]
    """The current token of a source, as both clients ask for it. Threads may share it."""

    def __init__(
        self, fetch: Callable[[], Token], extensions: Mapping[str, str] = {}, clock: Callable[[], float] = time.time
    ) -> None:
        """Fetch nothing yet. `extensions` are sent with each token."""
        self._fetch = fetch
        self._extensions = dict(extensions)
        self._clock = clock
        self._lock = threading.Lock()
        self._token = Token("", 0.0)
        self._renew_at = 0.0

    def current(self) -> Token:
        """Return a valid token. Raises KafkaUnavailable if the last one has expired and there is no other."""
        with self._lock:
            now = self._clock()
            if now >= self._renew_at:
                try:
                    self._token = self._fetch()
                except KafkaUnavailable as error:
                    if now >= self._token.expires_at:
                        raise
                    log.warning("%s; the last token is valid for %d s", error, self._token.expires_at - now)
                self._renew_at = now + RENEW_AT * (self._token.expires_at - now)
            return self._token

    def for_librdkafka(self, _: object) -> tuple[str, float, str, dict[str, str]]:
        """Return the current token as librdkafka's `oauth_cb` does; librdkafka asks again after an error."""
        try:
            token = self.current()
        except KafkaUnavailable as error:
            log.warning("%s", error)  # librdkafka drops it
            raise
        return token.value, token.expires_at, "", self._extensions

    async def token(self) -> str:
        """Return the current token as aiokafka's clients ask for it with each connection."""
        try:
            return (await asyncio.to_thread(self.current)).value
        except KafkaUnavailable as error:  # aiokafka tries again after its own errors only
            raise KafkaConnectionError(str(error)) from error

    def extensions(self) -> dict[str, str]:
        return self._extensions


@cache
def tokens_for(settings: Settings) -> Tokens:
    """Return the tokens of a connection with OAUTHBEARER, the same for the whole process."""

    def fetch() -> Token:
        if settings.kafka_msk_region is not None:
            return _from_iam(settings.kafka_msk_region)
        if settings.kafka_token_command is not None:
            return _from_command(settings.kafka_token_command)
        return _from_provider(settings)

    pairs = [part.strip().partition("=") for part in (settings.kafka_token_extensions or "").split(",") if part.strip()]
    return Tokens(fetch, {name: value for name, _, value in pairs})


def _from_iam(region: str) -> Token:
    try:
        from aws_msk_iam_sasl_signer import MSKAuthTokenProvider  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise SettingsError(
            f"EVIDENCE_KAFKA_MSK_REGION={region}: support for Amazon MSK is not installed; {remedy('msk')}"
        ) from None
    try:
        value, expires_ms = MSKAuthTokenProvider.generate_auth_token(region)
    except Exception as error:  # noqa: BLE001 - whatever the AWS SDK raises; an AttributeError if it finds nothing
        why = "no credentials found" if isinstance(error, AttributeError) else _line(str(error))
        raise KafkaUnavailable(
            f"no token for Amazon MSK in {region} ({why}); give this process a role, or set AWS_PROFILE or "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from None
    return Token(value, expires_ms / 1_000)


def _from_command(command: str) -> Token:
    try:
        ended = subprocess.run(  # noqa: S603 - the operator's own command
            shlex.split(command),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TOKEN_TIMEOUT_S,
            check=False,
        )
        if ended.returncode == 0:
            return _token(ended.stdout)
        why = f"it ends with exit code {ended.returncode}: {_line(ended.stderr) or 'it says nothing'}"
    except subprocess.TimeoutExpired:
        why = f"it takes more than {TOKEN_TIMEOUT_S:.0f} s"
    except (OSError, ValueError) as error:
        why = _line(error.strerror or "") if isinstance(error, OSError) else str(error)
    raise KafkaUnavailable(f"no token from EVIDENCE_KAFKA_TOKEN_COMMAND ({why}); correct it, and try it in a shell")


def _from_provider(settings: Settings) -> Token:
    url, scope, password = settings.kafka_token_url or "", settings.kafka_token_scope, settings.kafka_sasl_password
    grant = {"grant_type": "client_credentials"} | ({"scope": scope} if scope else {})
    secret = password.get_secret_value() if password else ""
    client = f"{quote(settings.kafka_sasl_username or '', safe='')}:{quote(secret, safe='')}"
    login = {"Authorization": f"Basic {base64.b64encode(client.encode()).decode()}"}
    try:
        request = Request(url, urlencode(grant).encode(), login)  # noqa: S310 - the settings check it
        with urlopen(request, timeout=TOKEN_TIMEOUT_S) as answer:  # noqa: S310
            return _token(answer.read().decode())
    except HTTPError as error:
        why = f"it answers {error.code}: {_refusal(error.read())}"
    except (OSError, HTTPException, ValueError) as error:
        why = _line(str(error.reason if isinstance(error, URLError) else error))
    raise KafkaUnavailable(
        f"no token from {url} ({why}); correct EVIDENCE_KAFKA_TOKEN_URL, _TOKEN_SCOPE, _SASL_USERNAME or _SASL_PASSWORD"
    )


def _token(text: str) -> Token:
    """Return the token in an answer of a token endpoint, or one that stands alone; ValueError without one."""
    text = text.strip()
    life = None
    if text.startswith("{"):
        answer = json.loads(text)
        text, life = str(answer.get("access_token") or ""), answer.get("expires_in")
    if not text or not text.isascii() or any(part.isspace() for part in text):
        raise ValueError("there is no token in its output")
    return Token(text, _expiry(text) if life is None else time.time() + float(life))


def _expiry(token: str) -> float:
    """Return when a JSON Web Token expires; of any other token this is not known."""
    try:
        body = token.split(".")[1]
        return float(json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))["exp"])
    except (IndexError, KeyError, TypeError, ValueError, binascii.Error):
        return time.time() + UNKNOWN_LIFE_S


def _refusal(body: bytes) -> str:
    try:
        answer = json.loads(body)
        return _line(str(answer.get("error_description") or answer["error"]))
    except (AttributeError, KeyError, ValueError):
        return "no reason given"


def _line(text: str) -> str:
    """Return the last line of a message: that of a traceback has the reason."""
    lines = text.strip().splitlines()
    return lines[-1].strip()[:300] if lines else ""
