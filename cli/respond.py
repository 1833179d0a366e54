"""The command `evidence respond`."""

import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated

import typer

from cli.console import JsonOption, parse_duration_option, print_live, print_result, stop_on_signals
from contracts.errors import LoginRefused, SettingsError, TlsFailure
from contracts.text.one_line import safe_text
from operations.readout_jobs.compute import compute_in_child, refresh_in_child
from operations.readout_jobs.isolation.processes import ReadoutProcesses
from responder.flag_services import SERVICE_NAMES, ServiceName, flag_service
from responder.flag_services.rollback import FlagService
from responder.notifications.notifier import Notifier
from responder.notifications.outbox import Outbox
from responder.notifications.updates import STATUS_TITLES, ReleaseUpdate, StepChange, Update
from responder.policy import ResponsePolicy
from responder.respond.metrics import PORT, RESPONDER_METRICS, ResponderHealth
from responder.respond.pipeline_watch import forget_refusal, tell_of_refusal
from responder.respond.process import ResponderConnections, ResponderProcess
from responder.rollbacks.signal_feed import publish_copy
from runtime.clock import Clock
from runtime.kafka.credential_watch import CredentialWatch
from runtime.kafka.topic_reader import KafkaReader
from runtime.logs import configure
from runtime.monitor import ProcessMonitor
from runtime.settings import load
from sinks.committing.lineage import read_lake_id
from sinks.responder_presence import retire_responders
from sinks.storage import open_storage
from unit_metrics.cache.store_directory import StoreDirectory


def respond(  # noqa: PLR0913 - the options of the command
    *,
    apply: Annotated[bool, typer.Option("--apply", help="Change flags. Without it, only report and notify.")] = False,
    service: Annotated[
        ServiceName | None,
        typer.Option(
            envvar="FLAGS_SERVICE",
            metavar="NAME",
            help=f"{', '.join(SERVICE_NAMES[:-1])} or {SERVICE_NAMES[-1]}.",
        ),
    ] = None,
    url: Annotated[str, typer.Option(envvar="FLAGS_URL", help="The flag service's URL, or flagd's file.")] = "",
    project: Annotated[
        str, typer.Option(envvar="FLAGS_PROJECT", help="The project of flags whose file names none.")
    ] = "",
    environment: Annotated[
        str, typer.Option(envvar="FLAGS_ENVIRONMENT", help="The environment in the flag service.")
    ] = "",
    project_environment: Annotated[
        list[str] | None,
        typer.Option(
            envvar="FLAGS_PROJECT_ENVIRONMENTS",
            metavar="PROJECT=NAME",
            help="A project's own environment; can be repeated.",
        ),
    ] = None,
    notify: Annotated[
        list[str] | None,
        typer.Option(
            envvar="APPRISE_URLS",
            metavar="URL",
            help="An Apprise URL, or OWNER=URL for one owner's flags; can be repeated.",
        ),
    ] = None,
    pages_url: Annotated[
        str, typer.Option(envvar="PAGES_URL", metavar="URL", help="The address of `evidence serve`, for links.")
    ] = "http://localhost:8080",
    verify_for: Annotated[
        str, typer.Option(metavar="DURATION", help="A rollback is verified after this long without exposures.")
    ] = "1m",
    grace: Annotated[
        str, typer.Option(metavar="DURATION", help="Escalate if exposures continue this long after a rollback.")
    ] = "2m",
    check_every: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="How often to check the readouts. Default: 1m, or less often if they are slow.",
        ),
    ] = None,
    readouts: Annotated[bool, typer.Option(help="Also notify when a readout's recommendation changes.")] = True,
    retires: Annotated[
        bool, typer.Option("--retire", help="Declare that no responder is expected any more, and exit.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Follow rollback signals until stopped: roll the flag back, verify that exposures stop, and notify people.

    It also takes the approved and the automatic steps of release plans, and notifies when another step is due.
    The flag service's API token is read from FLAGS_TOKEN.
    """
    settings = load()
    configure(settings)
    if retires:
        storage = open_storage(settings.lake)
        read_lake_id(storage)  # raises if there is no lake
        retire_responders(storage)
        print_result("No responder is expected any more. One that still runs registers again within a minute.")
        return

    connect = partial(_flag_service, service, url, project, environment, _parse_environments(project_environment or []))
    flags = connect()
    if apply and flags is None:
        raise SettingsError("--apply needs a flag service; set --service")
    policy = ResponsePolicy(
        flags,
        apply,
        parse_duration_option("--verify-for", verify_for),
        parse_duration_option("--grace", grace),
        pages_url,
    )
    interval = parse_duration_option("--check-every", check_every) if check_every else None
    notifier = Notifier(notify or (), deployment=f"{settings.lake} {pages_url}")

    def show(update: Update) -> None:
        print_live(_as_json(update) if as_json else _as_text(update))

    stop = threading.Event()
    stop_on_signals(stop)
    mode = "flags will be changed" if apply else "no flag is changed without --apply"
    typer.echo(f"Following {settings.signals_topic}; {mode}.", err=True)

    store = StoreDirectory(settings.lake, settings.readout_disk_limit)
    quick = ReadoutProcesses(1, settings.readout_disk_limit, store)
    slow = ReadoutProcesses(1, settings.readout_disk_limit, store, has_low_priority=interval is None)
    refreshing = ReadoutProcesses(1, settings.readout_disk_limit)
    world = ResponderConnections(
        storage=open_storage(settings.lake),
        open_reader=partial(KafkaReader, settings, stays_connected=True),
        release_service=connect(),
        publish=partial(publish_copy, settings),
        compute=partial(compute_in_child, quick, settings),
        compute_slow=partial(compute_in_child, slow, settings),
        refresh=partial(refresh_in_child, refreshing, settings),
        start_readout=ThreadPoolExecutor(thread_name_prefix="readouts").submit,
        start_reading=ThreadPoolExecutor(1, "stories").submit,
        notifier=notifier,
        show=show,
        clock=Clock().now,
    )
    process = None
    try:
        process = ResponderProcess(settings, policy, world, readout_interval=interval, announces_readouts=readouts)
        health = ResponderHealth(process, started_at=world.clock())
        monitor = ProcessMonitor(RESPONDER_METRICS, health.samples, health.why_not_live)
        credentials = CredentialWatch(settings, keeps_clients=False)
        with credentials.watching(lambda _: stop.set(), health.has_failed_for), monitor.serving(settings, PORT):
            process.run(stop)
    except (LoginRefused, TlsFailure) as error:
        if process and process.succeeded_at:
            forget_refusal(world.storage)
        tell_of_refusal(error, Outbox(world.storage, notifier), pages_url, world.clock())
        raise
    finally:
        for children in (quick, slow, refreshing):
            children.stop()
        store.close()


def _parse_environments(options: list[str]) -> dict[str, str]:
    environments = {}
    for option in options:
        project, _, environment = option.partition("=")
        if not project or not environment:
            raise SettingsError("--project-environment needs a project and its environment; write it as search=live")
        environments[project] = environment
    return environments


def _flag_service(
    name: ServiceName | None, url: str, project: str, environment: str, project_environments: dict[str, str]
) -> FlagService | None:
    """Return the configured flag service. The variables FEATBIT_URL and ROLLBACK_WEBHOOK also select a service."""
    token = os.getenv("FLAGS_TOKEN", "")
    if name in {None, "featbit"} and os.getenv("FEATBIT_URL"):
        name = "featbit"
        url = url or os.environ["FEATBIT_URL"]
        token = os.getenv("FEATBIT_TOKEN", token)
        environment = environment or os.getenv("FEATBIT_ENVIRONMENT", "")
    elif name in {None, "webhook"} and os.getenv("ROLLBACK_WEBHOOK"):
        name = "webhook"
        url = url or os.environ["ROLLBACK_WEBHOOK"]
    if name is None:
        return None
    return flag_service(
        name, url=url, token=token, project=project, environment=environment, project_environments=project_environments
    )


def _as_text(update: Update) -> str:
    if isinstance(update, ReleaseUpdate):
        return safe_text(f"{update.flag_key} release: {update.detail}")
    if isinstance(update, StepChange):
        return safe_text(f"{update.flag_key} next step: {update.detail} {update.link}")
    return safe_text(
        f"{update.signal.flag_key} {update.signal.id} {STATUS_TITLES[update.status].lower()}: {update.detail}"
    )


def _as_json(update: Update) -> str:
    if isinstance(update, ReleaseUpdate):
        return json.dumps({"signal": None, "status": "release", **update._asdict()})
    if isinstance(update, StepChange):
        return json.dumps({"signal": None, "status": "next_step", **update._asdict()})
    return json.dumps(update._asdict() | {"signal": json.loads(update.signal.to_bytes())})
