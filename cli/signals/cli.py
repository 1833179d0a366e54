"""The commands `evidence signals` and `evidence backtest`."""

import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cli.console import JsonOption, print_result, print_table, write_output_file
from cli.signals import terminal
from contracts.errors import EvidenceError, SettingsError
from contracts.flags import Contract
from contracts.text import safe_text
from operations.dead_letters.reading import parse_time_or_age
from pipeline.flag_directory import read_flag_files
from pipeline.flags_in_use import with_steps
from pipeline.runtime.settings import load
from signals.backtest import backtest as backtested
from signals.backtest import latest_contract, read_history, with_usual_past
from signals.explanation import explain_signal
from signals.responses import RollbackReader
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from signals.store import Acknowledgement, SignalStore
from sinks.committing.lineage import read_lake_id
from sinks.storage import open_storage


def signals(
    signal: Annotated[
        str | None, typer.Argument(metavar="ID", help="The signal to explain: its ID, or its first digits.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List the rollback signals of all flags, open ones first, or explain one.

    To acknowledge a severe issue or an intended change: evidence signals ack ID --why TEXT
    """
    settings = load()
    lake = settings.lake
    storage = open_storage(lake)
    read_lake_id(storage)
    newest_first = SignalStore(storage).all()[::-1]
    if signal is None:
        if as_json:
            for stored_signal in newest_first:
                print_result(stored_signal.to_bytes().decode())
        else:
            print_table(terminal.render_signals(newest_first, _now()))
        return
    selected = _find_by_prefix(newest_first, signal)
    details = explain_signal(lake, selected)
    rollback = RollbackReader(storage).read().get(selected.id)
    if as_json:
        print_result(json.dumps(details | {"rollback": msgspec.to_builtins(rollback)}, ensure_ascii=False))
    else:
        print_table(terminal.render_explanation(details, _now(), settings.trace_url, rollback))


def acknowledge(
    signal: Annotated[str, typer.Argument(metavar="ID", help="The signal's ID, or its first digits.")],
    why: Annotated[str, typer.Option(metavar="TEXT", help="Why the release may continue. Readouts show it.")],
) -> None:
    """Acknowledge a severe issue or an intended change of a model, so that it no longer blocks the release.

    A severe issue still blocks the release until its signal has ended.

    The lake keeps the reason, the time and your user name. Do not put personal data into the reason.
    """
    if not why.strip():
        raise SettingsError("--why is empty; say why the release may continue")
    storage = open_storage(load().lake)
    read_lake_id(storage)
    store = SignalStore(storage)
    selected = _find_by_prefix(store.all(), signal)
    if selected.id not in store.reviews(selected.flag_key):
        reason = (
            "it ended before the upgrade to 0.2.0" if selected.kind == "severe_issue" else "it ends when the harm stops"
        )
        print_result(f"Signal {selected.id} needs no acknowledgement: {reason}.")
        return

    user = os.environ.get("USER") or os.environ.get("USERNAME") or "unknown"
    store.acknowledge(selected, Acknowledgement(time=_now(), why=safe_text(why.strip()), by=user))
    print_result(f"Acknowledged {selected.id}: {safe_text(selected.summary)}.")
    if selected.unusual:
        print_result("The signal ends within minutes. The rule then needs about five hours to learn what is usual now.")
    elif selected.ended is None:
        print_result("The signal stays open, and blocks the release, until 30 minutes after the last report.")
        print_result("A later report needs a new acknowledgement.")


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
    now = _now()
    latest = latest_contract(settings.lake, flag)
    contract = _local_contract(settings.flags, settings.lake, flag) or latest
    detectors = detectors_of(contract)
    if not detectors:
        raise EvidenceError(f"{flag} has no rollback rules; add experiment.rollbackWhen to {contract.file}")
    history = read_history(settings.lake, detectors, latest.version, parse_time_or_age(since, now) or 0, now)
    if not history.event_count:
        raise EvidenceError(f"the lake has no events of {flag} since {since}; begin earlier with --since")
    report = backtested(detectors, with_usual_past(settings.lake, detectors, history))
    if html is not None:
        from readout.show.web.backtest import page  # noqa: PLC0415

        write_output_file(html, page(report))
    if as_json:
        print_result(json.dumps(report, ensure_ascii=False))
    else:
        print_table(terminal.render_backtest(report))


def _now() -> int:
    return time.time_ns() // 1_000


def _find_by_prefix(signals: Sequence[Signal], id_prefix: str) -> Signal:
    matches = [signal for signal in signals if signal.id.startswith(id_prefix)]
    if len(matches) != 1:
        problem = "there is no signal" if not matches else f"{len(matches)} signals begin with"
        raise EvidenceError(f"{problem} {id_prefix}; see: evidence signals")
    return matches[0]


def _local_contract(flags: Path, lake: str, flag_key: str) -> Contract | None:
    """Return the contract in the directory of flag files; None if there is none for the flag."""
    file = read_flag_files(flags).usable_contracts().flags.get(flag_key) if flags.is_dir() else None
    return with_steps(file, open_storage(lake)) if file else None
