"""Decides whether a readout uses the flag file on this machine, or the version in the lake."""

from pathlib import Path
from typing import NamedTuple

from contracts.errors import SettingsError
from contracts.flags import Contract
from pipeline.flag_files.directory import read_flag_files, read_flag_texts
from pipeline.flag_files.in_use import with_steps
from sinks.committing.contract_store import ContractStore, releases_of
from sinks.committing.lineage import read_lake_id
from sinks.storage import open_storage


class LocalFlagFile(NamedTuple):
    """The result of comparing the local flag file with the lake's."""

    newer: Contract | None = None
    """The local flag file, if it is newer than the version in the lake."""
    note: str | None = None
    """Tells the user which file is used, if the two differ."""


def local_flag_file(directory: Path, lake: str | Path, flag_key: str) -> LocalFlagFile:
    """Return the flag's local file if it is newer than the lake's version, and a note if the two differ.

    Raises LakeError if there is no lake.
    """
    try:
        files = read_flag_files(directory)
    except SettingsError:  # a release owner's machine need not have flag files
        return LocalFlagFile()

    local = files.contracts.flags.get(flag_key)
    if local is None:
        texts = read_flag_texts([directory])
        # The flag's file may be invalid. Its key is then unknown, so look for the key in its name and text.
        errors = [error for error in files.errors if flag_key in f"{error.file} {texts.get(error.file)}"]
        return LocalFlagFile(note=f"Uses the flag file in the lake, because of {errors[0]}." if errors else None)

    storage = open_storage(str(lake))
    read_lake_id(storage)  # raises if there is no lake
    releases = releases_of(storage, flag_key)
    lake_versions = [releases[-1].file_version] if releases else ContractStore(storage).versions()
    if local.version in lake_versions:
        return LocalFlagFile()

    changed_at = Path(local.file).stat().st_mtime_ns // 1_000
    if releases and changed_at <= releases[-1].changed_at:
        return LocalFlagFile(note=f"Uses the flag file in the lake: {local.file} differs from it, but is older.")
    newer = with_steps(local, storage)
    return LocalFlagFile(
        newer, f"Uses {local.file}, which is newer than the version in the lake. No worker has read it yet."
    )
