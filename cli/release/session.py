"""Opens and reads a release for its commands."""

from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Literal

import typer

from cli.console import print_result
from cli.progress import delayed_progress
from contracts.errors import SettingsError
from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from operations.readout_jobs.compute import compute_readout, recent_readout
from pipeline.flag_files.directory import read_flag_files
from readout.release_result import ReleaseProgress
from readout.result import BaseReadout
from readout.show.live_words import comparison_time
from responder.release.approvals import (
    StepNotPossible,
)
from responder.release.desk import ReleaseDesk
from runtime.settings import load
from sinks.storage import open_storage

FlagArgument = Annotated[str, typer.Argument(help="The key of the flag.")]

Freshness = Literal["any", "valid", "new"]
"""Which comparison of a large flag will do: even an outdated one, a stored one that may decide, or only a new one."""


def open_desk(flag: str) -> ReleaseDesk:
    return ReleaseDesk(open_storage(load().lake), flag)


def read_release(desk: ReleaseDesk, freshness: Freshness = "valid") -> tuple[PlannedFlag, BaseReadout, ReleaseProgress]:
    """Return the release, and its readout under the flag file that workers use."""
    settings = load()
    read = compute_readout if freshness == "new" else partial(recent_readout, may_be_outdated=freshness == "any")
    while True:
        planned = desk.read()
        with delayed_progress() as progress:
            readout = read(settings, desk.flag_key, now(), progress=progress)
        release = readout.release
        if release and release.version == planned.file.version and planned.step_log.has_same_outcomes(release.steps):
            return planned, readout, release
        if desk.read() == planned:
            raise StepNotPossible(f"the readout of {desk.flag_key} is not about its plan yet; see: evidence status")


def readout_at_hand(flag_key: str) -> BaseReadout | None:
    """Return a readout if that takes seconds: a valid stored comparison as it is, or a small flag's new readout."""
    from operations.readout_jobs.reuse import find_comparison, is_quick  # noqa: PLC0415 - loads DuckDB
    from readout.decide.readout import readout  # noqa: PLC0415

    settings = load()
    if comparison := find_comparison(settings.lake, flag_key, now()):
        return readout(replace(comparison.release, refreshed_at=now()))
    return compute_readout(settings, flag_key, now()) if is_quick(settings.lake, flag_key) else None


def print_age(readout: BaseReadout | None) -> None:
    """Say how old the comparison is, if it is a stored comparison."""
    if readout and readout.refreshed_at:
        print_result(f"The comparison is from {comparison_time(readout)}.")


def now() -> datetime:
    return datetime.now(UTC)


def local_file(flag_key: str) -> Contract | None:
    """Return the flag's file on this machine. Raises the file's ContractError if the flag has no valid file."""
    try:
        files = read_flag_files(load().flags)
    except SettingsError:
        return None
    if flag_key not in files.contracts.flags and files.errors:
        raise files.errors[0]
    return files.contracts.flags.get(flag_key)
