"""The commands `evidence signals` and `evidence backtest`."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cli.console import JsonOption, print_result, print_table, user_name, write_output_file
from cli.progress import delayed_progress
from cli.signals import terminal
from cli.signals.questions import answer_question, confirm_change
from contracts.errors import EvidenceError, SettingsError
from contracts.flags import Contract
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from contracts.times import parse_time_or_age
from operations.incidents import IncidentReader, with_whole_story
from pipeline.flag_files.directory import read_flag_files
from pipeline.flag_files.in_use import with_steps
from readout.show.story_words import list_events
from runtime.clock import Clock
from runtime.settings import load
from signals.backtest import backtest as backtested
from signals.backtest import latest_contract, read_history, with_usual_past
from signals.explanation import explain_incident
from signals.incident_status import IncidentStatus
from signals.incidents import Incident, find_by_prefix
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from signals.store import Acknowledgement, SignalStore
from sinks.allocator import retain_freed_memory
from sinks.committing.contract_store import planned_flag, releases_of
from sinks.committing.lineage import read_lake_id
from sinks.health_reader import HealthReader
from sinks.storage import open_storage
from sinks.storage.paths import is_dir


def signals(
    signal: Annotated[
        str | None, typer.Argument(metavar="ID", help="The incident or signal to explain: its ID, or its first digits.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List the incidents of all flags, or explain an incident or one of its rollback signals.

    With --json, the list has a line for each signal, with its incident_id.

    To acknowledge a severe issue or an intended change: evidence signals ack ID --why TEXT
    """
    settings = load()
    lake = settings.lake
    storage = open_storage(lake)
    read_lake_id(storage)
    store = SignalStore(storage)
    if signal is None and as_json:
        for stored_signal in reversed(store.all()):
            print_result(stored_signal.to_bytes().decode())
        return

    now = Clock().now()
    complete_through = HealthReader(storage).read(now).complete_through
    statuses = {status.incident.id: status for status in IncidentReader(storage).read(now, complete_through)}
    if signal is None:
        print_table(terminal.render_incidents([*statuses.values()], now))
        return

    incident, named_signal = _find_by_prefix([status.incident for status in statuses.values()], signal)
    status = with_whole_story(storage, statuses[incident.id], now)
    details = explain_incident(lake, incident, named_signal or incident.main_signal, status.story.changed_at)
    if as_json:
        rollback = status.rollback if named_signal is None or named_signal.id in status.rollbacks else None
        story = {"rollback": rollback, "story": [event._asdict() for event in list_events(status)]}
        print_result(json.dumps(details | msgspec.to_builtins(story), ensure_ascii=False))
    else:
        print_table(terminal.render_incident(status, details["where"], now))
        releases = releases_of(storage, incident.flag_key)
        plan = planned_flag(storage, releases[-1]) if releases else None
        print_table(terminal.render_explanation(details, status, now, settings.trace_url, plan))


def acknowledge(
    signal: Annotated[
        str, typer.Argument(metavar="ID", help="The ID of an incident, a signal or a question, or its first digits.")
    ],
    why: Annotated[str, typer.Option(metavar="TEXT", help="Why the release may continue. Readouts show it.")],
    flag: Annotated[
        str | None, typer.Option(metavar="KEY", help="For a question: the flag whose readout asks it.")
    ] = None,
) -> None:
    """Acknowledge a severe issue or an intended change of a model or of data, so that it no longer blocks the release.

    An incident's ID acknowledges all its signals so far. A severe issue still blocks the release until its signal has
    ended.

    With --flag, it answers a readout's question: what the readout has seen, such as a large customer, is real, and
    counts in this experiment.

    The lake keeps the reason, the time and your user name. Do not put personal data into the reason.
    """
    if not why.strip():
        raise SettingsError("--why is empty; say why the release may continue")
    storage = open_storage(load().lake)
    read_lake_id(storage)
    acknowledgement = Acknowledgement(time=Clock().now(), why=safe_text(why.strip()), by=user_name())
    if flag is not None:
        answer_question(storage, flag, signal, acknowledgement)
        return

    store = SignalStore(storage)
    incident, named_signal = _find_by_prefix(store.incidents(), signal)
    status = IncidentStatus(incident, store.reviews(incident.flag_key))
    selected = status.unacknowledged
    if named_signal:
        selected = [named_signal] if named_signal.id in status.reviews else []
    changes = [each for each in ([named_signal] if named_signal else incident.signals) if each.is_about_change]
    for change in changes:
        confirm_change(storage, change, acknowledgement)
    if not selected and not changes:
        print_result(_why_no_acknowledgement(status, named_signal))
        return

    for issue in selected:
        store.acknowledge(issue, acknowledgement)
        print_result(f"Acknowledged {issue.id}: {safe_text(issue.summary)}.")
    if any(issue.unusual for issue in selected):
        print_result("The signal ends within minutes. The rule then needs about five hours to learn what is usual now.")
    if any(issue.ended is None and not issue.unusual for issue in selected):
        print_result("The signal stays open, and blocks the release, until 30 minutes after the last report.")
        print_result("A later report needs a new acknowledgement.")
    if others := [issue for issue in status.unacknowledged if issue not in selected]:
        print_result(f"Its incident {incident.id[:8]} still has {count_of(len(others), 'signal')} to acknowledge.")


def _why_no_acknowledgement(status: IncidentStatus, signal: Signal | None) -> str:
    if signal is None:
        reason = "it already has one" if status.own_reviews else "it ends an hour after the harm stops"
        return f"Incident {status.incident.id} needs no acknowledgement: {reason}."
    reason = "it ended before the upgrade to 0.2.0" if signal.is_severe_issue else "it ends when the harm stops"
    return f"Signal {signal.id} needs no acknowledgement: {reason}."


def backtest(
    flag: Annotated[str, typer.Argument(help="The key of the flag.")],
    since: Annotated[str, typer.Option(help="Start time: 2026-06-07T10:15:30Z, or an age such as 30d.")] = "30d",
    as_json: JsonOption = False,
    html: Annotated[Path | None, typer.Option(metavar="FILE", help="Write a page with a chart for each rule.")] = None,
) -> None:
    """Show when a flag's rollback rules would have fired, and which thresholds would have stayed quiet.

    Uses the flag file in EVIDENCE_FLAGS, so you can change a threshold and run it again. Without that file, it uses
    the newest version in the lake.
    """
    settings = load()
    now = Clock().now()
    latest = latest_contract(settings.lake, flag)
    contract = _local_contract(settings.flags, settings.lake, flag) or latest
    detectors = detectors_of(contract)
    if not detectors:
        raise EvidenceError(f"{flag} has no rollback rules; add experiment.rollbackWhen to {contract.file}")
    start = parse_time_or_age(since, now) or 0
    retain_freed_memory()
    with delayed_progress() as progress:
        history = read_history(settings.lake, detectors, latest.version, start, now, progress=progress)
        if not history.event_count:
            raise EvidenceError(f"the lake has no events of {flag} since {since}; begin earlier with --since")
        report = backtested(detectors, with_usual_past(settings.lake, detectors, history, progress), progress)
    if html is not None:
        from readout.show.web.backtest import page  # noqa: PLC0415

        write_output_file(html, page(report))
    if as_json:
        print_result(json.dumps(report, ensure_ascii=False))
    else:
        print_table(terminal.render_backtest(report))


def _find_by_prefix(incidents: Sequence[Incident], id_prefix: str) -> tuple[Incident, Signal | None]:
    matches = find_by_prefix(incidents, id_prefix)
    if len(matches) != 1:
        problem = "there is no incident or signal" if not matches else f"{len(matches)} IDs begin with"
        raise EvidenceError(f"{problem} {id_prefix}; see: evidence signals")
    return matches[0]


def _local_contract(flags: Path, lake: str, flag_key: str) -> Contract | None:
    """Return the contract in the directory of flag files; None if there is none for the flag."""
    file = read_flag_files(flags).usable_contracts().flags.get(flag_key) if is_dir(flags) else None
    return with_steps(file, open_storage(lake)) if file else None
