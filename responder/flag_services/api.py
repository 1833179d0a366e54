"""Calls the JSON API of a flag service. Errors never contain the URL or the token, since both can be secret."""

import json
import threading
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, HTTPSHandler, Request, build_opener

from responder.flag_services.rollback import ChangeUnconfirmed, FlagServiceUnavailable, RollbackRefused
from runtime.tls import tls_context

_TIMEOUT_S: Final = 10
_MAX_RETRY_AFTER_S: Final = 900
_RETRIED: Final = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
_FIXES: Final = {
    401: "check the token",
    403: "check the token's permissions, and whether changes need approval",
    404: "check the URL, the project, the environment and the flag key",
    405: "changes of this flag need approval; let the token bypass approvals",
}


class _NoRedirects(HTTPRedirectHandler):
    """A redirect usually leads to a login page, whose 200 would look like success."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


class HttpRefusal(RollbackRefused):
    """The service has answered with a status of 4xx."""

    def __init__(self, message: str, *, has_body: bool) -> None:
        self.has_body = has_body
        super().__init__(message)


class NotFound(HttpRefusal):
    """The service has nothing at this path."""


class Unauthorized(HttpRefusal):
    """The token is invalid, for all flags."""


class Forbidden(HttpRefusal):
    """The token may not make this request."""


class BadRequest(HttpRefusal):
    """The service has rejected the content of a request."""


_REFUSALS: Final[Mapping[int, type[HttpRefusal]]] = {400: BadRequest, 401: Unauthorized, 403: Forbidden, 404: NotFound}


@dataclass(slots=True)
class ApiClient:
    """A rate-limited HTTP client for one base URL."""

    url: str = field(repr=False)
    headers: Mapping[str, str] = field(repr=False)
    retried: frozenset[int] = frozenset()
    """Additional statuses that mean a transient problem in this service."""
    pause_s: float = 0.0
    """The minimum time between the starts of two requests, across all threads."""
    _next_request_at: float = 0.0  # monotonic seconds
    _limited_until: float = 0.0  # monotonic seconds
    _rate_limit_lock: threading.Lock = field(default_factory=threading.Lock)

    def get(self, path: str) -> Any:  # noqa: ANN401 - JSON
        """Send a GET request, and return the parsed JSON of the response."""
        return json.loads(self.send("GET", path))

    def send(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> bytes:
        """Send a request with a JSON body, and return the body of the successful response.

        Raises RollbackRefused if the service refuses, and otherwise FlagServiceUnavailable. A change that gets no
        clear answer raises the subclass ChangeUnconfirmed, because the service may have applied it.
        """
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": content_type, "User-Agent": "evidence-pipeline", **self.headers}
        request = Request(self.url + path, data, headers, method=method)  # noqa: S310 - the scheme was checked
        outage_error = FlagServiceUnavailable if method == "GET" else ChangeUnconfirmed
        self._wait_for_rate_limit()
        try:
            opener = build_opener(_NoRedirects, HTTPSHandler(context=tls_context()))
            with opener.open(request, timeout=_TIMEOUT_S) as response:
                return bytes(response.read())
        except HTTPError as error:
            has_body = _has_body(error)
            if (seconds := error.headers.get("Retry-After", "")).isdecimal():
                self._limited_until = time.monotonic() + min(int(seconds), _MAX_RETRY_AFTER_S)
            if error.code >= HTTPStatus.INTERNAL_SERVER_ERROR:
                raise outage_error(f"the flag service answered HTTP {error.code}") from None
            raise _error_for_status(error.code, _RETRIED | self.retried, has_body=has_body) from None
        except (OSError, HTTPException) as error:
            cause = type(getattr(error, "reason", error)).__name__
            raise outage_error(f"the flag service cannot be reached ({cause})") from None

    def _wait_for_rate_limit(self) -> None:
        """Sleep until `pause_s` after the last request. Raises FlagServiceUnavailable during a Retry-After pause."""
        if time.monotonic() < self._limited_until:
            raise FlagServiceUnavailable("the flag service has asked for a pause (Retry-After)")
        with self._rate_limit_lock:
            time.sleep(max(self._next_request_at - time.monotonic(), 0))
            self._next_request_at = time.monotonic() + self.pause_s


def _has_body(response: HTTPError) -> bool:
    """Close a response, and return whether it may have had a body."""
    with response, suppress(OSError, HTTPException):
        return bool(response.read(1))
    return True


def _error_for_status(status: int, retried: Collection[int], *, has_body: bool) -> Exception:
    """Return the error for an HTTP status below 500. Only the statuses in `retried` count as transient."""
    problem = f"the flag service answered HTTP {status}"
    if status in retried:
        return FlagServiceUnavailable(problem)
    if status < HTTPStatus.BAD_REQUEST:
        return RollbackRefused(f"{problem}, a redirect; use a URL that needs no login")
    refusal = _REFUSALS.get(status, HttpRefusal)
    return refusal(f"{problem}; {_FIXES.get(status, 'check whether changes need approval')}", has_body=has_body)
