"""Reads flag files, for workers and for commands.

Pipes, devices and huge files are reported as errors, so that reading neither hangs nor exhausts memory.
"""

import logging
import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from types import MappingProxyType
from typing import Final

from contracts.errors import ContractError, SettingsError
from contracts.flags import Contract, ContractBook, read_contracts
from contracts.wire.limits import MAX_FLAG_FILE_BYTES
from sinks.storage.paths import is_dir

log = logging.getLogger(__name__)

_SUFFIXES: Final = (".yaml", ".yml")


FlagOrigins = Mapping[str, tuple[str, str | None]]
"""By flag key: the name of the file that the flag comes from, and its experiment key."""

RetentionCheck = Callable[[Iterable[Contract]], str | None]
"""See `Settings.retention_problem`."""


@dataclass(frozen=True, slots=True)
class FlagFiles:
    """The flag files of a directory. An invalid file does not prevent the use of the others."""

    contracts: ContractBook = field(default_factory=ContractBook)
    """The contracts of the valid files."""
    errors: Sequence[ContractError] = ()
    """The first error of each invalid file."""

    def usable_contracts(self) -> ContractBook:
        """Return the contracts, and log what is wrong with other files. Raises ContractError if no file is valid."""
        if self.errors and not self.contracts:
            raise self.errors[0]
        for error in self.errors:
            log.warning("%s; this file is left out", error)
        return self.contracts

    def within_retention(self, retention_problem: RetentionCheck) -> FlagFiles:
        """Return the same files, where a file is invalid if its fact window outlasts the retention of the lake."""
        valid = []
        errors = [*self.errors]
        for contract in self.contracts:
            if problem := retention_problem([contract]):
                errors.append(ContractError(contract.file, 0, "experiment.factWindow", problem))
            else:
                valid.append(contract)
        return FlagFiles(ContractBook(valid), errors)


def read_flag_files(directory: Path, sources: FlagOrigins = MappingProxyType({})) -> FlagFiles:
    """Return the flag files of a directory. Raises SettingsError if there is none.

    If several files share a flag key or experiment key, only the file that `sources` names is valid, or else the first
    file by name.
    """
    try:
        texts = read_flag_texts([directory])
    except SettingsError as error:
        raise SettingsError(f"EVIDENCE_FLAGS={error}") from None
    contracts: list[Contract] = []
    errors: list[ContractError] = []
    for file, text in texts.items():
        result = text if isinstance(text, ContractError) else _parse_contract(file, text)
        if isinstance(result, ContractError):
            errors.append(result)
        else:
            contracts.append(result)

    def differs_from_source(contract: Contract) -> tuple[bool, bool]:
        file, experiment = sources.get(contract.flag_key, ("", None))
        return file != Path(contract.file).name, experiment != contract.experiment_key

    flags: dict[str, Contract] = {}
    experiments: dict[str | None, Contract] = {}
    for contract in sorted(contracts, key=differs_from_source):
        conflicting = flags.get(contract.flag_key) or experiments.get(contract.experiment_key)
        try:
            ContractBook([contract] if conflicting is None else [conflicting, contract])
        except ContractError as error:
            errors.append(error)
            continue
        flags[contract.flag_key] = contract
        if contract.experiment_key is not None:
            experiments[contract.experiment_key] = contract
    return FlagFiles(ContractBook(flags.values()), errors)


@lru_cache(maxsize=4_096)  # a worker rereads all its files, including invalid files, every few seconds
def _parse_contract(file: str, text: str) -> Contract | ContractError:
    """Return the contract in a flag file, or its error. The error is returned, not raised, so that it is cached."""
    try:
        (contract,) = read_contracts({file: text})
    except ContractError as error:
        return error
    return contract


def read_flag_texts(paths: Sequence[Path], *, may_be_empty: bool = False) -> dict[str, str | ContractError]:
    """Return the text of each flag file at the paths by its name, or the error that keeps it from being read.

    In a directory, reads all `*.yaml` and `*.yml`. Raises SettingsError if a path does not exist, or no file is found.
    """
    files = dict.fromkeys(file for path in paths for file in _list_files(path))
    if not files and not may_be_empty:
        has_nested = any(map(find_nested_files, paths))
        fix = "subfolders are not read, so move their files up" if has_nested else "add one, or name another directory"
        raise SettingsError(f"{', '.join(map(str, paths))}: no flag file (*.yaml) found; {fix}")
    return {str(file): _read_text(file) for file in files}


def load_contracts(path: Path, *, may_be_empty: bool = False) -> ContractBook:
    """Return the contracts in the flag files at a path. Raises SettingsError, or the first ContractError."""
    texts = read_flag_texts([path], may_be_empty=may_be_empty)
    for text in texts.values():
        if isinstance(text, ContractError):
            raise text
    return read_contracts({file: text for file, text in texts.items() if isinstance(text, str)})


def find_nested_files(directory: Path) -> list[Path]:
    """Return the YAML files in subfolders, which nothing reads. Hidden folders, as in a ConfigMap, are left out."""
    nested = []
    for folder, subfolders, names in os.walk(directory):
        subfolders[:] = [name for name in subfolders if not name.startswith(".")]
        if Path(folder) != directory:
            nested += [Path(folder, name) for name in names if name.lower().endswith(_SUFFIXES)]
    return sorted(nested)


def _list_files(path: Path) -> list[Path]:
    try:
        if not is_dir(path):
            path.lstat()
            return [path]
        return sorted(
            file for file in path.iterdir() if file.suffix.lower() in _SUFFIXES and not file.name.startswith(".")
        )
    except FileNotFoundError:
        raise SettingsError(f"{path}: does not exist; create it, or name a flag file or a directory of them") from None
    except OSError as error:
        raise SettingsError(f"{path}: {_describe_error(error)}; name a flag file or a directory of them") from None


def _read_text(file: Path) -> str | ContractError:
    try:
        handle = os.open(file, os.O_RDONLY | os.O_NONBLOCK)  # without it, opening a pipe waits for a writer
        try:
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                return ContractError(str(file), 0, "file", "is not a regular file; remove it, or name another")
            data = os.read(handle, MAX_FLAG_FILE_BYTES + 1)
        finally:
            os.close(handle)
    except OSError as error:
        return ContractError(str(file), 0, "file", f"cannot be read ({_describe_error(error)}); fix it, or remove it")
    if len(data) > MAX_FLAG_FILE_BYTES:
        problem = f"has more than {MAX_FLAG_FILE_BYTES // 1024} KiB; shorten it, or remove it if it is not a flag file"
        return ContractError(str(file), 0, "file", problem)
    try:
        return data.decode()  # YAML skips a byte order mark
    except UnicodeDecodeError as error:
        return ContractError(str(file), data.count(b"\n", 0, error.start) + 1, "file", "is not UTF-8; save it as UTF-8")


def _describe_error(error: OSError) -> str:
    return error.strerror or type(error).__name__
