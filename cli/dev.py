"""The command `evidence dev`."""

import signal
import threading
from pathlib import Path
from typing import Annotated

import typer

from cli.console import print_live, stop_on_signals
from contracts.errors import SettingsError
from contracts.text.one_line import safe_text
from operations.dev.session import DevOptions, DevSession
from operations.dev.starter import BROKER_PORT
from responder.flag_services import ServiceName


def dev(  # noqa: PLR0913 - the options of the command
    *,
    port: Annotated[int, typer.Option(min=0, max=65_535, help="The port of the pages; 0 picks a free port.")] = 8080,
    broker_port: Annotated[int, typer.Option(min=0, max=65_535, help="The port of the Kafka broker.")] = BROKER_PORT,
    flags: Annotated[Path, typer.Option(envvar="EVIDENCE_FLAGS", help="The folder of flag files.")] = Path("flags"),
    traffic: Annotated[
        bool, typer.Option("--traffic", help="Simulate a release that advances, breaks and is rolled back.")
    ] = False,
    apply: Annotated[bool, typer.Option("--apply", help="Change flags in the flag service.")] = False,
    service: Annotated[
        ServiceName | None, typer.Option(metavar="NAME", help="The flag service, as for evidence respond.")
    ] = None,
    url: Annotated[str, typer.Option(help="The flag service's URL, or flagd's file.")] = "",
    project: Annotated[str, typer.Option(help="The project in the flag service.")] = "",
    environment: Annotated[str, typer.Option(help="The environment in the flag service.")] = "",
) -> None:
    """Run a broker, a worker, the responder, the pages and the export here, until Ctrl-C. All data is temporary.

    It ignores the lake, the cluster and the flag service that environment variables configure.
    """
    if traffic and service:
        raise SettingsError("--traffic must not roll back a real flag; leave out --service")
    if not service and (apply or url):
        raise SettingsError("--apply and --url require --service, such as --service flagd")
    service_options = {"service": service, "url": url, "project": project, "environment": environment}
    responder_options = [f"--{name}={value}" for name, value in service_options.items() if value]
    if apply:
        responder_options.append("--apply")

    stop = threading.Event()
    stop_on_signals(stop, signal.SIGHUP)

    def show(line: str) -> None:
        print_live(safe_text(line))

    DevSession(DevOptions(flags, broker_port, port, traffic, responder_options), show, stop).run()
