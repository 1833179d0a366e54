"""Selects from the newest manifests the contracts and files that a query reads, for all flags or for one flag."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from functools import cached_property, partial, reduce
from operator import or_
from typing import Final, Self

import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, Duration, Instant
from contracts.errors import DamagedFile, EvidenceError, FilesReplaced, UnknownFlag
from contracts.flag_files.changes import epochs, has_several_epochs
from contracts.flags import Contract
from contracts.times import to_datetime
from contracts.wire.partitioners import murmur2_partition
from sinks.committing.archives import ARCHIVE_SCHEMAS, file_list
from sinks.committing.contract_store import stored_contracts
from sinks.committing.first_windows import merge_first_windows, read_first_windows
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import FileRef, Manifest, PartitionLog, SegmentRef
from sinks.folders import Folder
from sinks.formats.flag_tags import ANY_FLAG, flag_tag, split_tags
from sinks.formats.parquet import writer_partition
from sinks.formats.tables import day_of
from sinks.storage import Storage, damaged_file_fix, parallel_map
from sinks.storage.shared_reads import stop_sharing
from sinks.time_selection import TimeSelection

_MARGIN: Final = DAY
"""Records without a flag are read for this long before and after the flag's metric windows."""

_FATES_WITH_ROWS: Final = ("joined", "unjoined.", "refused.", "by_unit")

_NAMES_PER_REQUEST: Final = 1_000

_MAX_LISTINGS: Final = 200
"""With more directories than this, one listing of all tables takes fewer requests."""


@dataclass(frozen=True)
class LakeSnapshot:
    """The lake, or one flag's part of it, as the newest manifests describe it."""

    flag: str | None
    manifests: Sequence[Manifest]
    contracts: Sequence[Contract]
    """The newest version of each flag is last."""
    files: Sequence[FileRef]
    """Table files. A file that is committed but not yet published has `staged`, and is read under that name."""
    segments: Sequence[tuple[Manifest, SegmentRef]]
    missing: Sequence[str]
    """The names of the `files` that do not exist."""
    unaccounted: int
    """The difference between the record counts in the manifests and the rows of the listed files, over all flags."""
    end_offsets: Mapping[PartitionLog, int] = field(default_factory=dict)
    """Readers leave out the records from these offsets on. Empty unless the snapshot is `with_newer_files`."""
    epochs: Mapping[str, int] = field(default_factory=dict)
    """The epoch of each version in `contracts`."""
    selection: TimeSelection | None = None
    """Which of the flag's files the snapshot has; None if it has all of them."""

    @property
    def generation(self) -> int:
        return max((manifest.generation for manifest in self.manifests), default=1)

    @property
    def rows(self) -> int:
        """The number of rows in the table files and segments. Some may belong to other flags."""
        return sum(file.rows for file in self.files) + sum(segment.rows for _, segment in self.segments)

    @property
    def versions_by_flag(self) -> dict[str, list[Contract]]:
        flags: dict[str, list[Contract]] = {}
        for contract in self.contracts:
            flags.setdefault(contract.flag_key, []).append(contract)
        return flags

    @cached_property
    def fact_window(self) -> Duration:
        """The longest window that a fact may have."""
        return max((contract.window_us for contract in self.contracts), default=0)

    @cached_property
    def time_limits(self) -> tuple[Instant, Instant]:
        """About when the flag's first and last events happened. Both times err on the early side."""
        times = [day_of(file) for file in self.files if file.table in {"facts", "events", "unjoined"}]
        for _, segment in self.segments:
            times += [segment.min_event_time, segment.flags.get(self.flag or "", segment.max_event_time)]
        return min(times, default=0), max(times, default=0)

    def of_flag(self, flag: str) -> Self:
        """Return one flag's part of the snapshot, with all records that name no flag."""
        return replace(self.with_files_of({flag}), flag=flag, contracts=self.versions_by_flag[flag])

    def with_files_of(self, flags: AbstractSet[str]) -> Self:
        """Return the snapshot without the files that have only rows of other flags."""
        tags = {*map(flag_tag, flags), flag_tag(None), ANY_FLAG}
        return replace(
            self,
            files=[file for file in self.files if tags.intersection(split_tags(file.flag_tags))],
            segments=[(manifest, file) for manifest, file in self.segments if not flags.isdisjoint(file.flags)],
        )

    def during(self, selection: TimeSelection | None) -> Self:
        """Return the snapshot with only the selected files. None selects all files."""
        if selection is None:
            return self
        return replace(
            self,
            files=[file for file in self.files if selection.has_file(file, self.fact_window, self.flag)],
            segments=[
                (manifest, segment) for manifest, segment in self.segments if selection.has_segment(segment, self.flag)
            ],
            selection=selection,
        )


@dataclass(frozen=True, slots=True)
class TableSelection:
    """Selects table files for a query that needs only records, and no metrics."""

    tables: Collection[str]
    flag: str | None = None
    """Only files that may have rows of this flag."""
    since: Instant = 0
    """Only the files of this day and of later days are selected."""


def take_snapshot(
    storage: Storage, flag: str | None = None, longest_window: Duration = 0, since: Instant = 0
) -> LakeSnapshot:
    """Return the current snapshot of a flag, or of all flags. Opens no table file and no segment.

    `longest_window` is the longest window of any metrics that are not in the lake's contracts. Raises UnknownFlag,
    FilesReplaced, or DamagedFile if a segment of the flag is missing.
    """
    return locate_files(storage, list_snapshot(storage, flag, longest_window, since))


def list_snapshot(storage: Storage, flag: str | None, longest_window: Duration = 0, since: Instant = 0) -> LakeSnapshot:
    """Like `take_snapshot`, but do not look for the files. Narrow the snapshot, and then call `locate_files`."""
    return LakeListing(storage, flag).snapshot(flag, longest_window, since)


class LakeListing:
    """The lake's manifests, contracts and file names, which are read once for the snapshots of many flags."""

    def __init__(self, storage: Storage, only_flag: str | None = None) -> None:
        self._storage = storage
        self.manifests = newest_manifests(storage)
        self.contracts = stored_contracts(storage, self.manifests, only_flag)
        self._files = _list_files(storage, self.manifests)
        self._unaccounted = _count_unaccounted(self.manifests, self._files)
        self._segments = [(manifest, segment) for manifest in self.manifests for segment in manifest.segments]
        self._versions: dict[str | None, list[Contract]] = {None: self.contracts}
        for contract in self.contracts:
            self._versions.setdefault(contract.flag_key, []).append(contract)

    def snapshot(self, flag: str | None, longest_window: Duration = 0, since: Instant = 0) -> LakeSnapshot:
        """See `list_snapshot`."""
        if flag not in self._versions:
            known = sorted({contract.flag_key for contract in stored_contracts(self._storage, self.manifests)})
            raise UnknownFlag(f"the lake has no flag {flag}; it has: {', '.join(known) or 'none'}")

        contracts = self._versions[flag]
        segments = [
            (manifest, segment) for manifest, segment in self._segments if flag is None or flag in segment.flags
        ]
        if flag is None:
            files = _as_files(self._files)
        else:
            window = max(longest_window, *map(longest_window_of, contracts))
            recent = self._files.filter(_is_since(since)) if since else self._files
            files = _select_files(recent, flag, self._has_unknown_flag, [segment for _, segment in segments], window)

        numbers = _read_epochs(self._storage, self.manifests, contracts)
        return LakeSnapshot(flag, self.manifests, contracts, files, segments, (), self._unaccounted, epochs=numbers)

    @cached_property
    def _has_unknown_flag(self) -> pc.Expression:
        """A filter that selects the files with rejected records of a flag that has had no valid event."""
        known_tags = {*map(flag_tag, known_flag_keys(self.manifests))}
        is_refused = pc.field("table") == "refused"
        refused_tags = self._files.filter(is_refused)["flag_tags"].drop_null().unique().to_pylist()
        with_unknown_flag = [tags for tags in refused_tags if not known_tags.issuperset(split_tags(tags))]
        return is_refused & pc.field("flag_tags").isin(pa.array(with_unknown_flag, pa.string()))


def locate_files(storage: Storage, snapshot: LakeSnapshot) -> LakeSnapshot:
    """Return a snapshot that says which of its files are still staged, and which are missing."""
    # Readouts of a young lake are frequent, and one request lists all its tables.
    is_young = all(not manifest.archives for manifest in snapshot.manifests)
    if is_young and sum(len(manifest.files) for manifest in snapshot.manifests) < _NAMES_PER_REQUEST:
        existing = frozenset(storage.list(Folder.SEGMENTS, Folder.TABLES))
    else:
        existing = _list_existing(storage, snapshot.files)
    if lost := [segment.name for _, segment in snapshot.segments if segment.name not in existing]:
        error = missing_error(storage, lost)
        # A snapshot of all flags tolerates a lost segment, so that only queries of open events fail.
        if snapshot.flag is not None or isinstance(error, FilesReplaced):
            raise error

    files, missing = _locate(storage, snapshot.files, snapshot.manifests, existing)
    return replace(snapshot, files=files, missing=missing)


def with_newer_files(storage: Storage, snapshot: LakeSnapshot, longest_window: Duration = 0) -> LakeSnapshot:
    """Return the same snapshot in today's files, for a read that takes longer than workers keep its files.

    Workers move records from file to file, but a record keeps its offset. So the snapshot still consists of the records
    that its manifests had read. Raises FilesReplaced if retention has deleted some since, or the topics have changed.
    Also raises the errors of `take_snapshot`.
    """
    listed = list_snapshot(storage, snapshot.flag, longest_window).during(snapshot.selection)
    newer = locate_files(storage, only_partitions(listed, _partitions_of(snapshot)))
    if newer.missing:
        raise missing_error(storage, newer.missing)
    if newer.generation != snapshot.generation or _retention_limits(newer) != _retention_limits(snapshot):
        raise FilesReplaced("the topics changed or old records were deleted while the query ran, run it again")

    topics = ((manifest, topic) for manifest in snapshot.manifests for topic in manifest.topics.values())
    end_offsets = {manifest.log(topic.name): topic.next_offset for manifest, topic in topics}
    return replace(snapshot, files=newer.files, segments=newer.segments, missing=(), end_offsets=end_offsets)


def manifests_of_unit(manifests: Sequence[Manifest], unit: str) -> list[Manifest]:
    """Return the manifests of the partitions that have had a unit, given the manifests of all partitions."""
    logs = [log for manifest in manifests for log in manifest.logs()]
    partition_counts = {log.generation: log.partition + 1 for log in sorted(logs, key=lambda log: log.partition)}
    partition_counts |= {
        manifest.generation: topic.partitions for manifest in manifests for topic in manifest.topics.values()
    }
    unit_partitions = {
        (generation, int(murmur2_partition([unit], count)[0])) for generation, count in partition_counts.items()
    }

    # After a move to fewer partitions, a manifest also lists the offsets and files of partitions that no longer exist.
    return [
        manifest
        for manifest in manifests
        if any((log.generation, log.partition) in unit_partitions for log in manifest.logs())
    ]


def snapshot_of_unit(storage: Storage, unit: str) -> LakeSnapshot:
    """Return a snapshot of the files that may have records of a unit: its partition's files, and all of `refused`."""
    manifests = newest_manifests(storage)
    owners = manifests_of_unit(manifests, unit)
    others = [manifest for manifest in manifests if all(manifest is not owner for owner in owners)]
    files = _as_files(_list_files(storage, owners))
    files += _as_files(_list_files(storage, others).filter(pc.field("table") == "refused"))
    files, missing = _locate(storage, files, manifests, _list_existing(storage, files))
    segments = [(manifest, segment) for manifest in owners for segment in manifest.segments]
    contracts = stored_contracts(storage, manifests)
    numbers = _read_epochs(storage, manifests, contracts)
    return LakeSnapshot(None, manifests, contracts, files, segments, missing, 0, epochs=numbers)


def select_tables(storage: Storage, selection: TableSelection) -> LakeSnapshot:
    """Return a snapshot of some table files, without contracts and segments."""
    manifests = newest_manifests(storage)
    listed = _list_files(storage, manifests)
    is_wanted = pc.field("table").isin([*selection.tables]) & _is_since(selection.since)
    if selection.flag is not None:
        is_wanted &= _may_have(selection.flag)
    files = _as_files(listed.filter(is_wanted))
    files, missing = _locate(storage, files, manifests, _list_existing(storage, files))
    return LakeSnapshot(selection.flag, manifests, (), files, (), missing, _count_unaccounted(manifests, listed))


def snapshot_of_all_flags(
    storage: Storage, snapshot: LakeSnapshot, span: tuple[Instant, Instant], tables: Collection[str]
) -> LakeSnapshot:
    """Return the segments, and the files of some tables, that a flag's manifests have for any records of a span."""
    since, until = span
    is_outside = (pc.field("min_event_time") >= until) | (pc.field("max_event_time") < since)
    is_wanted = pc.field("table").isin([*tables]) & ~pc.coalesce(is_outside, pc.scalar(value=False))
    # `during` would drop the old days of `events` too, but a year has thousands of such files.
    is_wanted &= (pc.field("table") != "events") | _is_since(max(since - DAY - snapshot.fact_window, 0))
    try:
        files = _as_files(_list_files(storage, snapshot.manifests).filter(is_wanted))
    except FileNotFoundError:
        raise FilesReplaced("a list of table files was replaced while the query ran, run it again") from None
    segments = [(manifest, segment) for manifest in snapshot.manifests for segment in manifest.segments]
    return replace(snapshot, flag=None, files=files, segments=segments, missing=()).during(TimeSelection([span]))


def group_partitions(snapshot: LakeSnapshot, min_rows: int) -> list[LakeSnapshot]:
    """Divide a snapshot into snapshots of whole partitions, each with at least `min_rows` rows if there are enough.

    For example, 12 partitions of 300,000 rows and a minimum of 1,000,000 give 3 snapshots of 4 partitions.
    """
    partitions = _partitions_of(snapshot)
    count = max(min(snapshot.rows // min_rows, len(partitions)), 1)
    return [only_partitions(snapshot, partitions[first::count]) for first in range(count)]


def count_recent_rows(
    storage: Storage, manifests: Sequence[Manifest], flags: Iterable[str], since: Instant
) -> dict[str, int]:
    """Return for each flag the rows of the files that may have its events since a time. Reads only the manifests."""
    recent = _list_files(storage, manifests).filter(_is_since(since) & (pc.field("table") != "unit_events"))
    rows = Counter[str]()
    for files in recent.group_by("flag_tags").aggregate([("rows", "sum")]).to_pylist():
        rows.update(dict.fromkeys(split_tags(files["flag_tags"]), files["rows_sum"]))
    for manifest in manifests:
        for segment in manifest.segments:
            rows.update({flag_tag(flag): segment.rows for flag, latest in segment.flags.items() if latest >= since})
    return {flag: rows[flag_tag(flag)] + rows[ANY_FLAG] for flag in flags}


def known_flag_keys(manifests: Iterable[Manifest]) -> set[str]:
    """Return the flags that have had a valid event."""
    return {use.flag_key for manifest in manifests for use in manifest.contracts.values()}


def longest_window_of(contract: Contract) -> Duration:
    """Return the longest metric window of a flag file, including metrics that facts do not carry."""
    windows = [metric.window_us for metric in contract.plain_metrics]
    return max([contract.window_us, *windows])


def missing_error(storage: Storage, names: Sequence[str]) -> EvidenceError:
    """Return the error for missing files: DamagedFile if a newest manifest still lists one, or else FilesReplaced."""
    stop_sharing()
    for manifest in newest_manifests(storage):
        named = {*manifest.state_file_names(), *file_list(storage, manifest)["name"].to_pylist()}
        for name in names:
            if name in named and not storage.exists(name):
                others = f" ({len(names) - 1:,} more are missing)" if len(names) > 1 else ""
                return DamagedFile(
                    f"{name} is missing, although manifest {manifest.seq} names it{others}; {damaged_file_fix(name)}"
                )
    return FilesReplaced(f"{names[0]} was replaced; table files were merged while the query ran, run it again")


def _read_epochs(storage: Storage, manifests: Sequence[Manifest], contracts: Sequence[Contract]) -> dict[str, int]:
    """Return the epoch of each version. Reads facts only in partitions that no worker has upgraded to format 7."""
    if not has_several_epochs(contracts):
        return epochs(contracts, {})

    outdated = [manifest for manifest in manifests if manifest.first_windows is None]
    has_flag = reduce(or_, map(_may_have, {contract.flag_key for contract in contracts}))
    facts = _as_files(_list_files(storage, outdated).filter(has_flag & (pc.field("table") == "facts")))
    facts, missing = _locate(storage, facts, outdated, _list_existing(storage, facts) if facts else ())
    if missing:
        raise missing_error(storage, missing)
    try:
        in_files = read_first_windows(storage, facts)
    except FileNotFoundError as error:  # replaced since the listing
        raise missing_error(storage, [str(error.filename)]) from error

    versions = {contract.version for contract in contracts}
    recorded = (
        {version: windows[version] for version in versions if version in windows}
        for windows in (manifest.first_windows or {} for manifest in manifests)
    )
    return epochs(contracts, merge_first_windows([in_files, *recorded]) or {})


def _partitions_of(snapshot: LakeSnapshot) -> list[int]:
    writers = {writer_partition(file.name) for file in snapshot.files}
    return sorted(writers | {manifest.partition for manifest in snapshot.manifests})


def _retention_limits(snapshot: LakeSnapshot) -> list[tuple[int, int, int]]:
    """Return for each partition the times before which retention has deleted records, events and facts."""
    limits = []
    for manifest in snapshot.manifests:
        horizons = [horizon for flag, horizon in manifest.horizons.items() if snapshot.flag in {None, flag}]
        events_since = max((horizon.events_since for horizon in horizons), default=0)
        facts_since = max((horizon.facts_since for horizon in horizons), default=0)
        limits.append((manifest.expired_before, events_since, facts_since))
    return limits


def only_partitions(snapshot: LakeSnapshot, partitions: Collection[int]) -> LakeSnapshot:
    return replace(
        snapshot,
        manifests=[manifest for manifest in snapshot.manifests if manifest.partition in partitions],
        files=[file for file in snapshot.files if writer_partition(file.name) in partitions],
        segments=[(manifest, segment) for manifest, segment in snapshot.segments if manifest.partition in partitions],
    )


def _list_files(storage: Storage, manifests: Sequence[Manifest]) -> pa.Table:
    lists = parallel_map(partial(file_list, storage), manifests)
    return pa.concat_tables([ARCHIVE_SCHEMAS["files"].empty_table(), *lists])


def _is_since(time: Instant) -> pc.Expression:
    """Return a filter that selects the table files from the day of `time` onwards."""
    directory = pc.list_element(pc.split_pattern(pc.field("name"), "/"), 2)
    return directory >= f"dt={to_datetime(time).date()}"


def _may_have(flag: str | None) -> pc.Expression:
    """Return a filter that selects the table files that may have rows of `flag`. None selects rows without a flag."""
    tags = pc.coalesce(pc.field("flag_tags"), ANY_FLAG)  # older lakes have no tags
    return pc.match_substring(tags, flag_tag(flag)) | (tags == ANY_FLAG)


def _as_files(listed: pa.Table) -> list[FileRef]:
    return [FileRef(**row) for row in listed.drop_columns("columns").to_pylist()]


def _select_files(
    listed: pa.Table, flag: str, has_unknown_flag: pc.Expression, segments: Iterable[SegmentRef], window: Duration
) -> list[FileRef]:
    """Return the files with rows of a flag, and those with records of no known flag from the time that the flag ran."""
    has_flag = _may_have(flag) & (pc.field("table") != "unit_events")
    flag_files = _as_files(listed.filter(has_flag))

    times = [day_of(file) + offset for file in flag_files for offset in (0, DAY)]
    for segment in segments:
        times += [segment.min_event_time, segment.flags[flag]]
    if not times:
        return flag_files
    since = min(times) - _MARGIN
    until = max(times) + window + _MARGIN

    without_flag = _as_files(listed.filter(~has_flag & (_may_have(None) | has_unknown_flag)))
    return flag_files + [file for file in without_flag if _may_overlap(file, since, until)]


def _may_overlap(file: FileRef, since: Instant, until: Instant) -> bool:
    if file.min_event_time is not None and file.max_event_time is not None:
        may_have_corrections = bool(file.version_tags)  # they may be dated when they were sent
        return file.max_event_time >= since and (file.min_event_time <= until or may_have_corrections)
    return day_of(file) + DAY >= since  # it is stored by arrival, and a backfill arrives long after its events


def _list_existing(storage: Storage, files: Iterable[FileRef]) -> frozenset[str]:
    directories = {file.name.rpartition("/")[0] for file in files}
    if len(directories) > _MAX_LISTINGS:
        directories = {Folder.TABLES}
    return frozenset(storage.list(Folder.SEGMENTS, *directories))


def _locate(
    storage: Storage, files: Iterable[FileRef], manifests: Iterable[Manifest], existing: Collection[str]
) -> tuple[list[FileRef], list[str]]:
    """Find the table files in the storage.

    Return the files, and the names of any missing files. A file that does not have its final name yet is returned with
    `staged` set.
    """
    staged = {file.name: str(file.staged) for manifest in manifests for file in manifest.unpublished_files()}
    located = []
    missing = []
    for file in files:
        if file.name in existing:
            located.append(file.model_copy(update={"staged": None}) if file.staged else file)
        elif file.name in staged and storage.exists(staged[file.name]):
            located.append(file.model_copy(update={"staged": staged[file.name]}))
        else:
            located.append(file)
            missing.append(file.name)
    return located, missing


def _count_unaccounted(manifests: Iterable[Manifest], listed: pa.Table) -> int:
    stored = pc.sum(listed.filter(pc.field("table") != "facts")["rows"]).as_py() or 0
    decided = 0
    misplaced = 0
    for manifest in manifests:
        decided += sum(count for fate, count in manifest.totals.items() if fate.startswith(_FATES_WITH_ROWS))
        capacity = sum(segment.rows for segment in manifest.segments)
        misplaced += max(manifest.open_events - capacity, -manifest.open_events, 0)
    return abs(decided - stored) + misplaced
