"""The command `evidence serve`."""

import asyncio
from functools import partial
from typing import Annotated

import typer

from contracts.errors import SettingsError
from operations.serve import server
from runtime.logs import configure
from runtime.settings import load


def serve(  # noqa: PLR0913, PLR0917 - the options of one command
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65_535, help="The port; 0 picks a free port.")] = 8080,
    prefix: Annotated[str, typer.Option(metavar="PATH", help="Serve all pages below a path, such as /evidence.")] = "",
    require_password: Annotated[
        bool, typer.Option("--require-password", help="Do not start without EVIDENCE_SERVE_PASSWORD.")
    ] = False,
    no_login: Annotated[
        bool, typer.Option("--no-login", help="Allow any address and host name without a login.")
    ] = False,
    refresh: Annotated[
        int, typer.Option(min=1, metavar="SECONDS", help="How often an open readout is recomputed.")
    ] = 60,
) -> None:
    """Serve readouts, signals, dead letters and runbooks as read-only web pages, until stopped.

    JSON is at /api/overview and /api/readouts/FLAG, a health check at /healthz.

    Pages show the data of individual units. So an address other than loopback requires
    EVIDENCE_SERVE_PASSWORD or a login proxy.
    """
    settings = load()
    if require_password and not settings.serve_password:
        raise SettingsError("EVIDENCE_SERVE_PASSWORD is not set, but --require-password needs it; set it")
    if not no_login:
        server.require_login(settings, host)
    configure(settings)
    site = server.serving(settings, host, port, prefix, refresh, no_login=no_login)
    asyncio.run(server.serve(site, on_start=partial(print, flush=True)))
