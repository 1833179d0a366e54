"""Runs the server: authentication, the request log, and the headers of all responses."""

import asyncio
import base64
import hashlib
import hmac
import logging
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from contracts.errors import SettingsError
from operations.serve.routes import SiteRoutes, health
from operations.serve.site import SiteContent
from readout.show.web.site import REFRESH_SCRIPT
from runtime.http_server import HttpServer
from runtime.settings import Settings

log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 128

_CLIENT_TIMEOUT_S: Final = 10.0  # to send a request, and to read the response
_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)*", re.ASCII)
_SCRIPT_HASH: Final = base64.b64encode(hashlib.sha256(REFRESH_SCRIPT.encode()).digest()).decode()
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; img-src data:; form-action 'self'; frame-ancestors 'none'; "
        f"script-src 'sha256-{_SCRIPT_HASH}'; connect-src 'self'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
    "Server": "evidence",
}


async def serve(site: AbstractAsyncContextManager[str], on_start: Callable[[str], None]) -> None:
    """Keep a server open until SIGTERM or SIGINT. `site` comes from `serving`; `on_start` gets its address."""
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()

    def request_stop(*_: object) -> None:
        if not loop.is_closed():  # a second signal may come during the shutdown
            loop.call_soon_threadsafe(stopped.set)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, request_stop)
    async with site as address:
        on_start(address)
        await stopped.wait()


@asynccontextmanager
async def serving(  # noqa: PLR0913 - the options of the command
    settings: Settings, host: str, port: int, prefix: str = "", fresh_s: float | None = None, *, no_login: bool = False
) -> AsyncIterator[str]:
    """Serve during the block, and yield the address of the overview. Raises SettingsError.

    With a login or `no_login`, a proxy may pass on any host name, unless the settings list the names.
    """
    prefix = f"/{prefix.strip('/')}".rstrip("/")
    if not _PREFIX.fullmatch(prefix):
        raise SettingsError(f"--prefix {prefix} is not a plain path; write it like /evidence")

    site = SiteContent(settings, fresh_s)
    app = web.Application(middlewares=[_log_request, _authentication(settings)])
    if settings.serve_hosts or not (no_login or _has_login(settings)):
        app.middlewares.append(_host_check({host, *(settings.serve_hosts or "").replace(",", " ").split()}))
    app.on_response_prepare.append(_add_headers)
    SiteRoutes(site, prefix).add_to(app)
    server = HttpServer(app, max_connections=MAX_CONNECTIONS, timeout_s=_CLIENT_TIMEOUT_S)
    try:
        addresses = await server.start(host, port)
    except (OSError, UnicodeError) as error:
        cause = getattr(error, "strerror", error)
        raise SettingsError(f"cannot listen on {host}:{port}: {cause}; choose another --port or --host") from None

    _, port = addresses[0]
    async with site.refreshing():
        try:
            url_host = f"[{host}]" if ":" in host else host  # an IPv6 address needs brackets
            yield f"http://{url_host}:{port}{prefix}/"
        finally:
            await server.close()


def require_login(settings: Settings, host: str) -> None:
    """Raise SettingsError if other hosts could read the pages without a login."""
    if _has_login(settings):
        return
    try:
        addresses = socket.getaddrinfo(host or None, 0, flags=socket.AI_PASSIVE)
    except OSError, UnicodeError:
        return  # `serving` says that it cannot listen there
    if not all(ip_address(address[0]).is_loopback for *_, address in addresses):
        raise SettingsError(
            f"anyone who can reach {host or 'this machine'} could read the records of individual units; set "
            "EVIDENCE_SERVE_PASSWORD, or EVIDENCE_SERVE_USER_HEADER behind a login proxy, or pass --no-login"
        )


def _has_login(settings: Settings) -> bool:
    return bool(settings.serve_password or settings.serve_user_header)


def _host_check(names: set[str]) -> Middleware:
    """Return a middleware that accepts only loopback names and these host names. `/healthz` is exempt.

    Otherwise any website could point its own name at this machine, and read the pages (DNS rebinding).
    """
    allowed = {"localhost", *(name.lower().removesuffix(".") for name in names)}

    def is_allowed(host_header: str) -> bool:
        try:
            name = (urlsplit(f"//{host_header}").hostname or "").removesuffix(".")
            return name in allowed or name.endswith(".localhost") or ip_address(name).is_loopback
        except ValueError:
            return False

    @web.middleware
    async def check_host(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.match_info.handler is not health and not is_allowed(request.host):
            raise web.HTTPForbidden(text="This host name is not served; add it to EVIDENCE_SERVE_HOSTS.\n")
        return await handler(request)

    return check_host


def _authentication(settings: Settings) -> Middleware:
    """Return a middleware that requires the proxy's user header and the password, if set. `/healthz` is exempt."""

    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.match_info.handler is health:
            return await handler(request)
        if settings.serve_user_header and not request.headers.get(settings.serve_user_header):
            raise web.HTTPForbidden(text="Open this page through the login proxy.\n")
        if settings.serve_password and not _has_password(request, settings.serve_password.get_secret_value()):
            challenge = {"WWW-Authenticate": 'Basic realm="evidence", charset="UTF-8"'}
            raise web.HTTPUnauthorized(text="Log in with any user name and the team's password.\n", headers=challenge)
        return await handler(request)

    return authenticate


def _has_password(request: web.Request, password: str) -> bool:
    """Return whether the request has this password in HTTP Basic authentication, with any user name."""
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    try:
        _, _, submitted = base64.b64decode(credentials).partition(b":")
    except ValueError:
        return False
    return scheme.lower() == "basic" and hmac.compare_digest(submitted, password.encode(errors="surrogateescape"))


@web.middleware
async def _log_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Log a request. Omit its query, and its path unless it succeeded, since both may contain a unit ID."""
    began = time.monotonic()
    status: int = HTTPStatus.INTERNAL_SERVER_ERROR
    try:
        response = await handler(request)
        status = response.status
    except web.HTTPException as answer:
        status = answer.status
        raise
    finally:
        resource = request.match_info.route.resource
        path = resource.canonical if resource else "-"
        if status in {HTTPStatus.OK, HTTPStatus.ACCEPTED}:
            path = request.rel_url.raw_path
        if "unit" in request.query:
            path += "?unit=***"
        level = logging.DEBUG if request.match_info.handler is health else logging.INFO
        log.log(level, "%s %s %s %d %.3f s", request.remote, request.method, path, status, time.monotonic() - began)
    return response


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
