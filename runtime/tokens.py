"""The tokens of SASL OAUTHBEARER: from Amazon's IAM, from an OpenID provider, or printed by a command.

All clients of a process share one `TokenCache`, which gets the next token before the last one expires.
"""

import base64
import binascii
import json
import logging
import os
import shlex
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from http import HTTPStatus
from http.client import HTTPException
from typing import Final
from urllib.error import HTTPError, URLError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen

from contracts.errors import KafkaUnavailable, LoginRefused, SettingsError
from runtime.tls import tls_context
from sinks.extras import install_hint

log = logging.getLogger(__name__)

TOKEN_TIMEOUT_S: Final = 30.0
"""How long a command or provider may take."""

RENEW_AT: Final = 0.75
"""The fraction of a token's lifetime after which it is renewed. librdkafka asks for a new token at 0.8."""

UNKNOWN_LIFE_S: Final = 300.0
"""The assumed lifetime of a token that has no expiry time."""


@dataclass(frozen=True, slots=True)
class TokenSource:
    """Where tokens come from; one of the first three fields is set."""

    msk_region: str | None
    command: str | None
    url: str | None
    scope: str | None
    client_id: str
    client_secret: str = field(repr=False)
    extensions: str


@dataclass(frozen=True, slots=True)
class AccessToken:
    """A token, valid until `expires_at` (s)."""

    value: str = field(repr=False)
    expires_at: float


class TokenCache:
    """Caches and renews the token of a source, for both Kafka client libraries. Thread-safe."""

    def __init__(
        self,
        fetch: Callable[[], AccessToken],
        extensions: Mapping[str, str] = {},
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Fetch nothing yet. `extensions` are sent with each token."""
        self._fetch = fetch
        self.extensions = dict(extensions)
        self._clock = clock
        self._lock = threading.Lock()
        self._token = AccessToken("", 0.0)
        self._renew_at = 0.0

    def current(self) -> AccessToken:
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
            log.warning("%s", error)  # librdkafka does not log the exception
            raise
        return token.value, token.expires_at, "", self.extensions


@cache
def tokens_for(source: TokenSource) -> TokenCache:
    """Return the tokens of a connection with OAUTHBEARER, the same for the whole process."""

    def fetch() -> AccessToken:
        if source.msk_region is not None:
            return _from_iam(source.msk_region)
        if source.command is not None:
            return _from_command(source.command)
        return _from_provider(source)

    pairs = [part.strip().partition("=") for part in source.extensions.split(",") if part.strip()]
    return TokenCache(fetch, {name: value for name, _, value in pairs})


def _from_iam(region: str) -> AccessToken:
    try:
        from aws_msk_iam_sasl_signer import MSKAuthTokenProvider  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise SettingsError(
            f"EVIDENCE_KAFKA_MSK_REGION={region}: support for Amazon MSK is not installed; {install_hint('msk')}"
        ) from None
    # MSK rejects a reauthentication under another principal, and the SDK would name each session after its start time.
    os.environ.setdefault("AWS_ROLE_SESSION_NAME", "evidence-pipeline")
    try:
        value, expires_ms = MSKAuthTokenProvider.generate_auth_token(region)
    except Exception as error:  # noqa: BLE001 - whatever the AWS SDK raises; an AttributeError if it finds nothing
        cause = "no credentials found" if isinstance(error, AttributeError) else _last_line(str(error))
        raise KafkaUnavailable(
            f"no token for Amazon MSK in {region} ({cause}); give this process a role, or set AWS_PROFILE or "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ) from None
    return AccessToken(value, expires_ms / 1_000)


def _from_command(command: str) -> AccessToken:
    try:
        process = subprocess.run(  # noqa: S603 - the operator's own command
            shlex.split(command),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TOKEN_TIMEOUT_S,
            check=False,
        )
        if process.returncode == 0:
            return _parse_token(process.stdout)
        cause = f"it ends with exit code {process.returncode}: {_last_line(process.stderr) or 'no error output'}"
    except subprocess.TimeoutExpired:
        cause = f"it takes more than {TOKEN_TIMEOUT_S:.0f} s"
    except (OSError, ValueError) as error:
        cause = _last_line(error.strerror or "") if isinstance(error, OSError) else str(error)
    raise KafkaUnavailable(f"no token from EVIDENCE_KAFKA_TOKEN_COMMAND ({cause}); correct it, and try it in a shell")


def _from_provider(source: TokenSource) -> AccessToken:
    url = source.url or ""
    grant = {"grant_type": "client_credentials"} | ({"scope": source.scope} if source.scope else {})
    client = f"{quote(source.client_id, safe='')}:{quote(source.client_secret, safe='')}"
    login = {"Authorization": f"Basic {base64.b64encode(client.encode()).decode()}"}
    kind = KafkaUnavailable
    try:
        request = Request(url, urlencode(grant).encode(), login)  # noqa: S310 - the settings check it
        with urlopen(request, timeout=TOKEN_TIMEOUT_S, context=tls_context()) as answer:  # noqa: S310
            return _parse_token(answer.read().decode())
    except HTTPError as error:
        with error:
            cause = f"it answers {error.code}: {_refusal_reason(error.read())}"
        if error.code in {HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED}:  # OAuth's answers to a wrong secret
            kind = LoginRefused
    except (OSError, HTTPException, ValueError) as error:
        cause = _last_line(str(error.reason if isinstance(error, URLError) else error))
    raise kind(
        f"no token from {url} ({cause}); "
        "correct EVIDENCE_KAFKA_TOKEN_URL, _TOKEN_SCOPE, _SASL_USERNAME or _SASL_PASSWORD"
    )


def _parse_token(text: str) -> AccessToken:
    """Parse a token endpoint's JSON response, or a bare token. Raises ValueError if there is no token."""
    text = text.strip()
    lifetime_s = None
    if text.startswith("{"):
        answer = json.loads(text)
        text = str(answer.get("access_token") or "")
        lifetime_s = answer.get("expires_in")
    if not text or not text.isascii() or any(part.isspace() for part in text):
        raise ValueError("there is no token in its output")
    return AccessToken(text, _expiry(text) if lifetime_s is None else time.time() + float(lifetime_s))


def _expiry(token: str) -> float:
    """Return when a JSON Web Token expires. Any other token is assumed to last `UNKNOWN_LIFE_S`."""
    try:
        body = token.split(".")[1]
        return float(json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))["exp"])
    except IndexError, KeyError, TypeError, ValueError, binascii.Error:
        return time.time() + UNKNOWN_LIFE_S


def _refusal_reason(body: bytes) -> str:
    try:
        answer = json.loads(body)
        return _last_line(str(answer.get("error_description") or answer["error"]))
    except AttributeError, KeyError, ValueError:
        return "no reason given"


def _last_line(text: str) -> str:
    """Return the last line of a message, which in a traceback has the reason."""
    lines = text.strip().splitlines()
    return lines[-1].strip()[:300] if lines else ""
