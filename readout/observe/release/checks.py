"""Stores in the lake what a responder has found out about each release, for readouts and for `release adopt`."""

import msgspec

from readout.release_result import ReleaseCheck
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage


def check_name(flag_key: str) -> str:
    return f"{Folder.RELEASE_CHECKS}/{log_id(flag_key)}.json"


def read_check(storage: Storage, flag_key: str) -> ReleaseCheck:
    """Return the last check of a release. It is empty if there was none."""
    try:
        return msgspec.json.decode(storage.read(check_name(flag_key)), type=ReleaseCheck)
    except FileNotFoundError, ValueError:  # the next check replaces a damaged file
        return ReleaseCheck()


def write_check(storage: Storage, flag_key: str, check: ReleaseCheck) -> None:
    """Store a check if it differs from the stored check. Each change makes the flag's readout outdated."""
    if read_check(storage, flag_key) != check:
        storage.replace(check_name(flag_key), msgspec.json.encode(check))
