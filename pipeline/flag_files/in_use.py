"""Makes all workers of a lake use the same flag files, also while new ones are being deployed.

Each worker publishes its local flag files to the lake. If a flag has different versions, all workers use the file that
was changed last; a text that the lake has never seen counts as changed just now. So a new file applies to all workers
within seconds, whichever worker gets it first, and a worker with old files changes nothing. A flag without a valid file
keeps its last version from the lake.

A file with a release plan is published as the ordinary flag file that its steps have made of it, and again after each
step. The steps come from the lake, so a worker with an old file cannot undo a step. A plan that no worker has any more
is withdrawn: see `sinks.committing.withdrawals`.
"""

import logging
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from contracts.durations import Instant
from contracts.errors import EvidenceError, SettingsError, StorageUnavailable
from contracts.flags import Contract, ContractBook
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import format_time, to_microseconds
from pipeline.flag_files.directory import FlagFiles, FlagOrigins, RetentionCheck, read_flag_files
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.storage import Storage

log = logging.getLogger(__name__)


class FlagsInUse:
    """Synchronizes this worker's flag files with the lake, and provides the versions that all workers use."""

    def __init__(
        self,
        directory: Path,
        store: ContractStore,
        clock: Callable[[], Instant],
        retention_problem: RetentionCheck = lambda _: None,
    ) -> None:
        """Read the directory, not the lake. Raises SettingsError if it has no file."""
        self._directory = directory
        self._store = store
        self._clock = clock
        self._retention_problem = retention_problem
        self._local_files = read_flag_files(directory).within_retention(retention_problem)
        self._book = ContractBook()
        self._in_use: Mapping[str, tuple[ContractRelease, str | None]] = {}
        """By flag key: the release in use, and the version of the local file."""
        self._problems: Sequence[str] = ()

    @property
    def outdated_count(self) -> int:
        """Number of flag files of this worker that are not used, because another worker has a newer one."""
        return sum(local not in {None, release.file_version} for release, local in self._in_use.values())

    @property
    def invalid_files(self) -> Sequence[str]:
        """The paths of the flag files of this worker that are invalid."""
        return [error.file for error in self._local_files.errors]

    @property
    def flags_without_file(self) -> list[str]:
        """The flags in use for which this worker has no file, not even an invalid one."""
        invalid = {Path(file).name for file in self.invalid_files}
        in_use = self._in_use.items()
        return [flag for flag, (release, local) in in_use if local is None and _file_name(release) not in invalid]

    def read(self) -> ContractBook:
        """Return the contracts in use; the lake has the text of each.

        Raises StorageUnavailable, and ContractError or SettingsError if no file can be used and the lake knows no flag.
        """
        problems = self._update()
        if not self._book:
            raise next(iter(self._local_files.errors), SettingsError(problems[0]))
        self._log_new_problems(problems)
        return self._book

    def reload(self) -> ContractBook | None:
        """Return the contracts in use if they have changed since the last call, here or in the lake; otherwise None.

        While the lake cannot be read or written nothing changes; that is logged once.
        """
        before = self._book
        try:
            self._log_new_problems(self._update())
        except StorageUnavailable as error:
            self._log_new_problems([f"cannot apply changed flag files yet: {error}"])
        return None if self._book == before else self._book

    def _update(self) -> list[str]:
        """Publish newer local files to the lake, then load the lake's latest versions. Return any problems."""
        releases = self._store.releases()
        problems = list[str]()
        local_versions: Collection[str] = ()
        try:
            files = read_flag_files(self._directory, _sources(self._store, _latest_releases(releases)))
            self._local_files = files.within_retention(self._retention_problem)
            local_versions = self._local_files.contracts.versions
        except SettingsError as error:
            problems.append(f"{error}; the previous flag files stay in use")
        for contract in self._local_files.contracts:
            while (changed_at := self._release_time(contract, releases)) is not None:
                if problem := self._refuse_revert(contract):
                    problems.append(problem)
                    break
                source = f"{socket.gethostname()}:{contract.file}"
                releases = self._publish(contract, changed_at, source, releases)
        releases = self._publish_steps(releases)
        self._store.index_releases()
        latest = _latest_releases(releases)
        if plans := {release.plan for release in latest.values() if release.plan}:
            self._store.withdrawals.report_missing(plans.difference(local_versions), self._clock())
        self._book = _book_of(self._store, latest)
        self._log_changes(latest)
        return problems + [f"{error}; {_describe_fallback(error.file, latest)}" for error in self._local_files.errors]

    def _refuse_revert(self, file: Contract) -> str | None:
        """Return why a file of an earlier release is not used: no rule or stop could reach the running candidate."""
        if file.plan and (step := PlannedFlag(file, self._store.steps.read(file.flag_key)).step_log.later_release):
            fix = "restore its file, or run evidence release stop"
            return f"{file.file} is not used while the later release {step.experiment_key} has users; {fix}"
        return None

    def _publish(
        self, file: Contract, changed_at: Instant, source: str, releases: Sequence[ContractRelease]
    ) -> Sequence[ContractRelease]:
        """Add a release of a flag file, unless another worker has added one after `releases`. Return all releases."""
        release = ContractRelease(file.flag_key, file.version, changed_at, source)
        self._store.save(file)
        if file.plan:
            planned = PlannedFlag(file, self._store.steps.read(file.flag_key))
            self._store.save(planned.contract())
            version = planned.contract().version
            release = ContractRelease(file.flag_key, version, changed_at, source, file.version, len(planned.records))
        self._store.add_release(release, len(releases))
        return self._store.releases()

    def _publish_steps(self, releases: Sequence[ContractRelease]) -> Sequence[ContractRelease]:
        """Publish each plan again whose steps have changed its flag file. Return all releases."""
        for flag_key, planned in _planned_flags(self._store, _latest_releases(releases)).items():
            release = _latest_releases(releases)[flag_key]
            # At the start, also check whether an earlier version of this software read the same steps differently.
            may_differ = len(planned.records) != release.records or not self._book
            if release.plan == planned.file.version and may_differ and planned.contract().version != release.version:
                # The file changes with the step, so that the decision date is fixed before the test's first unit.
                since = planned.step_log.current.since if planned.step_log.current else None
                changed_at = max(release.changed_at, to_microseconds(since) if since else 0)
                releases = self._publish(planned.file, changed_at, release.source, releases)
        return releases

    def _log_new_problems(self, problems: Sequence[str]) -> None:
        for problem in problems:
            if problem not in self._problems:
                log.error("%s", problem)
        self._problems = problems

    def _release_time(self, contract: Contract, releases: Sequence[ContractRelease]) -> Instant | None:
        """Return a local flag file's change time if it should replace the lake's version; otherwise None."""
        current = _latest_releases(releases).get(contract.flag_key)
        if current is not None and current.file_version == contract.version:
            return None
        try:
            changed_at = Path(contract.file).stat().st_mtime_ns // 1_000
        except OSError:  # deleted meanwhile
            changed_at = 0
        if all(release.file_version != contract.version for release in releases):
            return max(changed_at, self._clock())
        return changed_at if current is None or changed_at > current.changed_at else None

    def _log_changes(self, latest: Mapping[str, ContractRelease]) -> None:
        """Log what has changed since the last call."""
        files = self._local_files.contracts.flags
        before = self._in_use
        self._in_use = {
            flag: (release, files[flag].version if flag in files else None) for flag, release in latest.items()
        }
        for flag, (release, local_version) in self._in_use.items():
            if before.get(flag) == (release, local_version):
                continue
            if flag in self.flags_without_file:
                log.info("flag %s: this worker has no file for it; using %s", flag, release.source)
            elif local_version not in {None, release.file_version}:
                log.warning(
                    "flag %s: %s is not used, because %s was changed later (%s) and applies to all workers; "
                    "give all workers the same file, or touch the local file to use it",
                    flag,
                    files[flag].file,
                    release.source,
                    format_time(release.changed_at),
                )
            elif local_version is not None and before:
                log.info("flag %s: using version %s", flag, release.version)


@dataclass(frozen=True, slots=True)
class ReleasedFlags:
    """The latest version of each flag file in the lake."""

    book: ContractBook = field(default_factory=ContractBook)
    sources: FlagOrigins = field(default_factory=dict)
    planned: Mapping[str, PlannedFlag] = field(default_factory=dict)
    """The flags that have a release plan, by key. `book` has the flag files that they stand for."""
    has_had_plans: bool = False
    """Whether any version of any flag file has had a plan."""

    @property
    def files(self) -> ContractBook:
        """The flag files as their authors wrote them, so with their plans."""
        written = {flag_key: flag.file for flag_key, flag in self.planned.items()}
        return ContractBook(written.get(contract.flag_key, contract) for contract in self.book)

    def with_files(self, directory: Path) -> FlagFiles:
        """Return a directory's flag files, plus the lake's versions of all other flags. Raises SettingsError."""
        local_files = read_flag_files(directory, self.sources)
        flags = local_files.contracts.flags
        experiments = local_files.contracts.experiments
        others = [
            contract
            for contract in self.book
            if contract.flag_key not in flags and contract.experiment_key not in experiments
        ]
        return replace(local_files, contracts=ContractBook([*map(self._with_steps, local_files.contracts), *others]))

    def _with_steps(self, file: Contract) -> Contract:
        known = self.planned.get(file.flag_key)
        return PlannedFlag(file, known.records if known else ()).contract() if file.plan else file


def known_flags(directory: Path, storage: Storage) -> FlagFiles:
    """Return the flags as a worker sees them: the valid local files, and the lake's version of all other flags.

    Writes nothing. If the lake cannot be read, returns only the local files.
    """
    try:
        return read_released(ContractStore(storage)).with_files(directory)
    except EvidenceError:
        return read_flag_files(directory)


def with_steps(file: Contract, storage: Storage) -> Contract:
    """Return a local flag file as workers would use it: with states in place of a release plan."""
    return PlannedFlag(file, ContractStore(storage).steps.read(file.flag_key)).contract() if file.plan else file


def read_released(store: ContractStore) -> ReleasedFlags:
    """Return the flag files that workers use. After the first call on a store, this takes one or two listings."""
    releases = store.releases()
    latest = _latest_releases(releases)
    has_had_plans = any(release.plan for release in releases)
    return ReleasedFlags(_book_of(store, latest), _sources(store, latest), _planned_flags(store, latest), has_had_plans)


def _planned_flags(store: ContractStore, latest: Mapping[str, ContractRelease]) -> dict[str, PlannedFlag]:
    plans = {flag_key: release.plan for flag_key, release in latest.items() if release.plan}
    if plans:
        store.steps.refresh()
    return {key: PlannedFlag(store.load_plan(version), store.steps.known(key)) for key, version in plans.items()}


def _latest_releases(releases: Sequence[ContractRelease]) -> dict[str, ContractRelease]:
    """Return the latest release of each flag, the newest first."""
    latest: dict[str, ContractRelease] = {}
    for release in reversed(releases):
        latest.setdefault(release.flag_key, release)
    return latest


def _book_of(store: ContractStore, latest: Mapping[str, ContractRelease]) -> ContractBook:
    """Return the latest version of each flag. If flags share an experiment key, only the newest flag is kept."""
    contracts: dict[object, Contract] = {}
    for contract in (store.load(release.version) for release in latest.values()):
        contracts.setdefault(contract.experiment_key or (contract.flag_key,), contract)
    return ContractBook(sorted(contracts.values(), key=lambda contract: contract.flag_key))


def _sources(store: ContractStore, latest: Mapping[str, ContractRelease]) -> FlagOrigins:
    """Return the file name and experiment key of each flag's latest version."""
    return {flag: (_file_name(release), store.load(release.version).experiment_key) for flag, release in latest.items()}


def _file_name(release: ContractRelease) -> str:
    return Path(release.source.partition(":")[2]).name


def _describe_fallback(file: str, latest: Mapping[str, ContractRelease]) -> str:
    """Describe which version is used instead of an invalid file."""
    flags = sorted(flag for flag, release in latest.items() if _file_name(release) == Path(file).name)
    if not flags:
        return "the lake has no valid version of this file, so the records of its flag are rejected"
    return f"{', '.join(flags)}: the last valid version stays in use"
