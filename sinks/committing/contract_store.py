"""The contracts in the lake: the text of every flag file that events were read under, and which one is in use."""

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath
from typing import Final

import msgspec

from contracts.errors import ContractError, DamagedFile, LakeError
from contracts.flags import Contract, load_contract
from sinks.committing.manifest import Manifest
from sinks.storage import WAY_OUT, Storage, parallel

_TEXTS: Final = "contracts"
_RELEASES: Final = "releases"


class Release(msgspec.Struct, frozen=True):
    """A version of a flag file that all workers use, until there is a later release of the same flag."""

    flag_key: str
    version: str
    changed_at: int
    """When the file was changed, in µs."""
    source: str
    """Host and path of the file."""


class ContractStore:
    """Stores contracts, so that events are closed under their version even after the flag file was changed."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._contracts: dict[str, Contract] = {}
        self._releases: dict[str, Release] = {}  # by file name

    def keep(self, contract: Contract) -> None:
        """Store the text of a contract; durable on return."""
        if contract.version not in self._contracts:
            self._storage.create_once(_text_name(contract.version), contract.text.encode())
            self._contracts[contract.version] = contract

    def load(self, version: str) -> Contract:
        """Return the contract with this version; raises what `stored_contract` raises."""
        if version not in self._contracts:
            name = _text_name(version)
            contract = stored_contract(name, self._storage.read(name))
            if contract.version != version:
                raise DamagedFile(f"{name} was changed after it was written; {WAY_OUT}")
            self._contracts[version] = contract
        return self._contracts[version]

    def releases(self) -> Sequence[Release]:
        """Return all releases, oldest first."""
        for name in self._storage.list(_RELEASES):
            if name not in self._releases:
                try:
                    # Fields that later versions add are ignored.
                    self._releases[name] = msgspec.json.decode(self._storage.read(name), type=Release)
                except ValueError as error:  # msgspec's errors, and that of texts that are not UTF-8
                    raise DamagedFile(f"{name} was changed after it was written; {WAY_OUT}") from error
        return [release for _, release in sorted(self._releases.items())]

    def release(self, release: Release, number: int) -> None:
        """Add a release, unless another worker has added one with this number (from 0, without gaps)."""
        self._storage.create_once(f"{_RELEASES}/{number:06d}.json", msgspec.json.encode(release))


def stored_contracts(storage: Storage, manifests: Iterable[Manifest]) -> list[Contract]:
    """Return all contracts, the newest version of each flag last: the latest release, or else the last one used.

    Raises what `stored_contract` raises.
    """
    names = storage.list(_TEXTS)
    contracts = map(stored_contract, names, parallel(storage.read, names))
    released = {release.version: number for number, release in enumerate(ContractStore(storage).releases())}
    used: dict[str, int] = {}
    for manifest in manifests:
        for version, use in manifest.contracts.items():
            used[version] = max(used.get(version, 0), *(last for _, last in use.offsets.values()))
    return sorted(contracts, key=lambda each: (released.get(each.version, -1), used.get(each.version, -1)))


def stored_contract(name: str, text: bytes) -> Contract:
    """Return the contract in a file of the lake.

    Raises DamagedFile if the text was changed, and LakeError if it has fields that only later versions know.
    """
    try:
        return load_contract(text.decode(), name)
    except (ContractError, UnicodeDecodeError) as error:
        if hashlib.sha256(text).hexdigest().startswith(PurePosixPath(name).stem):
            raise LakeError(f"{error}; a later version of this software wrote it, upgrade this one") from error
        raise DamagedFile(f"{name} was changed after it was written; {WAY_OUT}") from error


def _text_name(version: str) -> str:
    return f"{_TEXTS}/{version}.yaml"
