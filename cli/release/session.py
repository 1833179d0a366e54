"""Opens and reads a release for its commands."""

from datetime import UTC, datetime
from typing import Annotated

import typer

from cli.progress import delayed_progress
from contracts.errors import SettingsError
from contracts.flags import Contract
from contracts.planned_flags import PlannedFlag
from operations.readouts.compute import compute_readout
from pipeline.flags.directory import read_flag_files
from pipeline.runtime.settings import load
from readout.release_result import ReleaseProgress
from readout.result import BaseReadout
from responder.release.approvals import (
    StepNotPossible,
)
from responder.release.desk import ReleaseDesk
from sinks.storage import open_storage

FlagArgument = Annotated[str, typer.Argument(help="The key of the flag.")]


def open_desk(flag: str) -> ReleaseDesk:
    return ReleaseDesk(open_storage(load().lake), flag)


def read_release(desk: ReleaseDesk) -> tuple[PlannedFlag, BaseReadout, ReleaseProgress]:
    """Return the release, and its readout under the flag file that workers use."""
    settings = load()
    while True:
        planned = desk.read()
        with delayed_progress() as progress:
            readout = compute_readout(settings, desk.flag_key, now=now(), progress=progress)
        release = readout.release
        if release and release.version == planned.file.version and planned.history.has_same_outcomes(release.steps):
            return planned, readout, release
        if desk.read() == planned:
            raise StepNotPossible(f"the readout of {desk.flag_key} is not about its plan yet; see: evidence status")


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
