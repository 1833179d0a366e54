"""The command `evidence serve`: the readouts of all flags as web pages. Read-only."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Annotated, Final
from urllib.parse import parse_qs, unquote

import typer

from cli.console import say
from contracts.errors import EvidenceError, SettingsError, UnknownFlag, UnknownUnit
from pipeline.settings import load

_FRESH_S: Final = 60.0  # a readout is computed at most once a minute, for any number of requests
_REQUEST_TIMEOUT_S: Final = 10.0  # for a request to arrive completely
_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


def serve(
    host: Annotated[str, typer.Option(help="The address to listen on. There is no login: keep it on your network.")] = (
        "127.0.0.1"
    ),
    port: Annotated[int, typer.Option(min=0, max=65_535, help="The port; 0 picks a free one.")] = 8080,
) -> None:
    """Show all experiments and their readouts as web pages, until stopped."""
    settings = load()
    try:
        listening = server(host, port, settings.lake, settings.trace_url)
    except OSError as error:
        raise SettingsError(
            f"cannot listen on {host}:{port}: {error.strerror}; choose another --port or --host"
        ) from None
    with listening:
        say(f"http://{host}:{listening.server_port}/")
        listening.serve_forever()


def server(host: str, port: int, lake: str, trace_url: str | None = None) -> ThreadingHTTPServer:
    """Return a server of the lake's pages; call `serve_forever` on it."""
    kept: dict[str, tuple[float, tuple[HTTPStatus, str]]] = {}  # pages of flags, and until when they are fresh
    one_at_a_time = threading.Lock()

    def answer(flag_key: str, unit_id: str) -> tuple[HTTPStatus, str]:
        """Return the page of a unit if one is named, or else of a flag; without either, the list of all flags."""
        with one_at_a_time:
            if unit_id:
                return _made(lambda: unit_page(lake, unit_id, trace_url))
            fresh_until, found = kept.get(flag_key, (0.0, None))
            if found is None or time.monotonic() > fresh_until:
                found = _made(lambda: flag_page(lake, flag_key))
                if found[0] != HTTPStatus.NOT_FOUND:
                    kept[flag_key] = time.monotonic() + _FRESH_S, found
            return found

    class Handler(BaseHTTPRequestHandler):
        """Answers GET and HEAD."""

        timeout = _REQUEST_TIMEOUT_S

        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            [unit] = parse_qs(query).get("unit", [""])[:1]
            status, page = answer(unquote(path).strip("/"), unit.strip())
            body = page.encode()
            self.send_response(status)
            for name, value in _HEADERS.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None:
            """Log no requests."""

    return ThreadingHTTPServer((host, port), Handler)


def flag_page(lake: str, flag_key: str) -> str:
    """Return the page of a flag, or for an empty key the list of all. Raises what `observe` raises."""
    from readout.lake import observe  # noqa: PLC0415 - these load DuckDB
    from readout.readout import readout  # noqa: PLC0415
    from readout.web.overview import overview  # noqa: PLC0415
    from readout.web.page import page  # noqa: PLC0415

    now = datetime.now(UTC)
    return page(readout(observe(lake, flag_key, now)), home="/") if flag_key else overview(lake, now)


def unit_page(lake: str, unit_id: str, trace_url: str | None = None) -> str:
    """Return the page of a unit, with links to traces if there is a pattern for their address.

    Raises what `path_of` raises.
    """
    from readout.unit import words  # noqa: PLC0415 - these load DuckDB
    from readout.unit.path import path_of  # noqa: PLC0415
    from readout.web.page import from_template  # noqa: PLC0415

    path = path_of(lake, unit_id)
    return from_template("unit.html", path=path, words=words, trace_url=trace_url)


def _made(make: Callable[[], str]) -> tuple[HTTPStatus, str]:
    """Return the page, or one that says why there is none."""
    from readout.web.page import message  # noqa: PLC0415

    try:
        return HTTPStatus.OK, make()
    except UnknownFlag as error:
        return HTTPStatus.NOT_FOUND, message("No such flag", str(error))
    except UnknownUnit as error:
        return HTTPStatus.NOT_FOUND, message("No such unit", str(error))
    except EvidenceError as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, message("The lake cannot be read", str(error))
