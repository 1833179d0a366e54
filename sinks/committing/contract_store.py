"""The contracts in the lake: the text of every flag file that events were read under, and which one is in use."""

import hashlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import starmap
from pathlib import PurePosixPath

import msgspec

from contracts.durations import Instant
from contracts.errors import ContractError, DamagedFile, LakeError
from contracts.flags import Contract, load_contract
from contracts.releases.planned_flags import PlannedFlag
from sinks.committing.manifest import Manifest
from sinks.committing.step_store import StepStore
from sinks.committing.stored_flags import load_validated_contract
from sinks.committing.withdrawals import PlanWithdrawals
from sinks.folders import Folder
from sinks.formats.flag_tags import flag_tag
from sinks.storage import DAMAGED_FILE_FIX, Storage
from sinks.storage.bundles import update_bundle
from sinks.storage.directory_cache import DirectoryCache


class ContractRelease(msgspec.Struct, frozen=True, omit_defaults=True):
    """A version of a flag file that all workers use, until there is a later release of the same flag."""

    flag_key: str
    version: str
    changed_at: Instant
    """When the file was changed."""
    source: str
    """Host and path of the file."""
    plan: str | None = None
    """If the file has a release plan: its own version. `version` is then the file with states that it stands for."""
    records: int = 0
    """For a plan: how many records of its steps `version` reflects."""

    @property
    def file(self) -> str | None:
        """The file's path, without the host."""
        return self.source.partition(":")[2] or None

    @property
    def file_version(self) -> str:
        """The version of the file as its author wrote it."""
        return self.plan or self.version


class ContractStore:
    """Stores contracts, so that events are closed under their version even after the flag file was changed."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._contracts: dict[str, Contract] = {}
        self._releases = DirectoryCache(storage, _parse_release)
        self.steps = StepStore(storage, self.load_plan)
        self.withdrawals = PlanWithdrawals(storage)
        self._indexed: set[str] = set()

    def save(self, contract: Contract) -> None:
        """Store the text of a contract; durable on return."""
        name = _plan_name(contract.version) if contract.plan else contract_name(contract.version)
        self._storage.create_once(name, contract.text.encode())  # even if it is known: a restore may have removed it
        self._contracts[contract.version] = contract

    def load(self, version: str) -> Contract:
        """Return the contract with this version; raises what `stored_contract` raises."""
        return self._load(version, contract_name(version))

    def load_plan(self, version: str) -> Contract:
        """Like `load`, for a flag file that has a release plan."""
        return self._load(version, _plan_name(version))

    def _load(self, version: str, name: str) -> Contract:
        if version not in self._contracts:
            contract = stored_contract(name, self._storage.read(name))
            if contract.version != version:
                raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}")
            self._contracts[version] = contract
        return self._contracts[version]

    def versions(self) -> list[str]:
        """Return the versions of all stored contracts."""
        return [PurePosixPath(name).stem for name in self._storage.list(Folder.CONTRACTS)]

    def releases(self) -> Sequence[ContractRelease]:
        """Return the history of published flag file versions, for all flags, oldest first."""
        self._releases.refresh(Folder.RELEASES)
        return [release for _, release in sorted(self._releases.files.items())]

    def index_releases(self) -> None:
        """Create the missing index files for the flag file releases that this store has read, and update bundles.

        The index has an empty file `<number>-<flag tag>-<version>` per release, so one listing shows all releases.
        """
        entries = {_index_entry(name, release) for name, release in self._releases.files.items()}
        if entries - self._indexed:
            for entry in entries.difference(self._storage.list(Folder.RELEASE_INDEX)):
                self._storage.create_once(entry, b"")
            for directory in (Folder.CONTRACTS, Folder.RELEASES, Folder.STEPS):
                update_bundle(self._storage, directory)
            self._indexed = entries

    def add_release(self, release: ContractRelease, number: int) -> None:
        """Publish a flag file version as release `number`, unless another worker has taken that number.

        Releases are numbered consecutively from 0.
        """
        self._storage.create_once(f"{Folder.RELEASES}/{number:06d}.json", msgspec.json.encode(release))

    def backdate(self, contract: Contract, changed_at: Instant, source: str) -> None:
        """Store a contract and release it as of `changed_at`. Use it to build a history while no worker runs."""
        self.save(contract)
        self.add_release(ContractRelease(contract.flag_key, contract.version, changed_at, source), len(self.releases()))


def stored_contracts(storage: Storage, manifests: Iterable[Manifest], flag: str | None = None) -> list[Contract]:
    """Return the contracts of a flag, or of all; the newest version of each flag is last.

    The newest version is the latest release, or else the version last used. Raises like `stored_contract`.
    """
    # All three are keyed by contract version.
    tags: dict[str, str] = {}
    release_numbers: dict[str, int] = {}
    last_offsets: dict[str, int] = {}
    for number, entry in enumerate(_release_index(storage, storage.list(Folder.RELEASES))):
        _, tag, version = PurePosixPath(entry).name.split("-", 2)
        tags[version] = tag
        release_numbers[version] = number
    for manifest in manifests:
        for version, use in manifest.contracts.items():
            tags[version] = flag_tag(use.flag_key)
            last_offsets[version] = max([last_offsets.get(version, 0), *(last for _, last in use.offsets.values())])

    files = dict(sorted(storage.versions(Folder.CONTRACTS).items()))
    if flag is not None:
        files = {name: files[name] for name in files if tags.get(PurePosixPath(name).stem) in {None, flag_tag(flag)}}
    contracts = starmap(stored_contract, storage.read_listed(files).items())
    wanted = [contract for contract in contracts if flag in {None, contract.flag_key}]
    return sorted(
        wanted, key=lambda contract: (release_numbers.get(contract.version, -1), last_offsets.get(contract.version, -1))
    )


def releases_of(storage: Storage, flag: str) -> list[ContractRelease]:
    """Return the history of published versions of one flag's file, oldest first."""
    listed = storage.versions(Folder.RELEASES)
    entries = (PurePosixPath(entry).name.split("-", 2) for entry in _release_index(storage, sorted(listed)))
    names = [f"{Folder.RELEASES}/{number}.json" for number, tag, _ in entries if tag == flag_tag(flag)]
    contents = storage.read_listed({name: listed[name] for name in names})
    return [release for release in starmap(_parse_release, contents.items()) if release.flag_key == flag]


def planned_flag(storage: Storage, release: ContractRelease) -> PlannedFlag | None:
    """Return the release plan of a published flag file, with its steps as they are now; None if it has no plan."""
    store = ContractStore(storage)
    return PlannedFlag(store.load_plan(release.plan), store.steps.read(release.flag_key)) if release.plan else None


def contract_name(version: str) -> str:
    """Return the name of a contract's file in the lake."""
    return f"{Folder.CONTRACTS}/{version}.yaml"


@lru_cache(maxsize=1_024)  # a server reads each version again for every readout
def stored_contract(name: str, text: bytes) -> Contract:
    """Return the contract in a file of the lake.

    Raises DamagedFile if the text was changed, and LakeError if it has fields that only later versions know.
    """
    is_unchanged = hashlib.sha256(text).hexdigest().startswith(PurePosixPath(name).stem)
    load = load_validated_contract if is_unchanged else load_contract
    try:
        return load(text.decode(), name)
    except (ContractError, UnicodeDecodeError) as error:
        if is_unchanged:
            raise LakeError(f"{error}; a later version of this software wrote it, upgrade this installation") from error
        raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}") from error


def _plan_name(version: str) -> str:
    return f"{Folder.PLANS}/{version}.yaml"


def _parse_release(name: str, content: bytes) -> ContractRelease:
    try:
        return msgspec.json.decode(content, type=ContractRelease)  # ignores fields that later versions add
    except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
        raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}") from error


def _release_index(storage: Storage, releases: Iterable[str]) -> list[str]:
    """Return the index file name for the file of each flag file release.

    For a release that is not indexed yet, the name is computed from the release's own file.
    """
    indexed = {PurePosixPath(entry).name.partition("-")[0]: entry for entry in storage.list(Folder.RELEASE_INDEX)}
    return [
        indexed.get(PurePosixPath(name).stem) or _index_entry(name, _parse_release(name, storage.read(name)))
        for name in releases
    ]


def _index_entry(name: str, release: ContractRelease) -> str:
    return f"{Folder.RELEASE_INDEX}/{PurePosixPath(name).stem}-{flag_tag(release.flag_key)}-{release.version}"
