"""The audit of a lake, one partition after the other.

All files and topics of a partition are read once into temporary tables, which are then compared. Workers may write
during the audit: it takes the newest manifest of a partition and ignores what later ones add. If a file is replaced
before it was read, the partition is read again.
"""

from collections.abc import Callable, Collection
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pyarrow as pa

from contracts.errors import ContractError, LakeError, SettingsError
from contracts.flags import Contract, load_contract
from operations.audit.generations import audit_earlier_generations, restrict_to_current, units_of_partition
from operations.audit.lake_files import FilesMoved, find_foreign_files, store_files
from operations.audit.offsets import SCHEMAS, VIEWS, ReroutedRecords, compare_offsets, compare_totals
from operations.audit.report import CHECKS_OF_TOPICS, CHECKS_OF_UNITS, Report
from operations.audit.scratch import Scratch
from operations.audit.topics import Topics
from operations.audit.units import PastCloses, compare_units
from operations.memory import without_collector
from sinks.committing.archives import WITHOUT_ROWS, closes, ranges, table_files
from sinks.committing.lineage import Lineage, lineages, read_lake
from sinks.committing.manifest import Manifest
from sinks.storage import Storage

_CHECKS: Final = ("contracts", "files", "account", "totals", *CHECKS_OF_TOPICS)  # of each partition
_TRIES: Final = 5  # to read a partition while workers replace its files


def audit(
    storage: Storage,
    topics: Topics | None,
    *,
    partitions: Collection[int] | None = None,
    progress: Callable[[int, int], None] = lambda _done, _all: None,
    scratch: Path | None = None,
) -> Report:
    """Audit the lake, or some partitions of it; without topics, only what its files say.

    If a topic does not hold all records any more, units with earlier records are left out, and the report says so.
    `progress` gets the number of offsets that were read, and of all in the partitions so far. The temporary tables are
    in the directory `scratch`, by default the system's for temporary files.

    Raises LakeError if there is no lake, SettingsError if it lacks one of the partitions, KafkaUnavailable and
    StorageUnavailable.
    """
    report = Report(read_lake(storage))
    tables = storage.list("tables")
    chains = {lineage.partition: lineage for lineage in lineages(storage)}
    report.partitions = sorted(chains if partitions is None else set(partitions))
    if unknown := [number for number in report.partitions if number not in chains]:
        raise SettingsError(f"the lake has no partition {unknown[0]}; it has: {', '.join(map(str, chains)) or 'none'}")
    with without_collector(), closing(Scratch(ReroutedRecords.SCHEMAS, scratch)) as rows:
        copies = ReroutedRecords(rows)
        earlier_units = audit_earlier_generations(storage, report, scratch)
        one = _Audit(storage, topics, copies, progress, scratch, earlier_units, _named_fields(storage))
        for partition in report.partitions:
            report = one.with_partition(chains[partition], report)
        if partitions is None:
            find_foreign_files(storage, tables, one.files, chains.keys() - one.files.keys(), report)
            if topics is not None:
                copies.compare(topics.reader, report)
        else:
            report.undone("only some partitions were audited", "foreign files", "copies")
    if topics is None:
        report.undone("the topics were not read", *CHECKS_OF_TOPICS)
    return report


@dataclass(slots=True)
class _Audit:
    """What the audits of partitions share."""

    storage: Storage
    topics: Topics | None
    copies: ReroutedRecords
    progress: Callable[[int, int], None]
    scratch: Path | None
    earlier_units: pa.Table | None
    """Units with records of earlier generations; None if they are unknown."""
    named_fields: set[str]
    files: dict[int, tuple[int, set[str]]] = field(default_factory=dict)
    """By partition: the number of the manifest that was audited, and the table files that it names."""
    done: int = 0
    total: int = 0

    def with_partition(self, lineage: Lineage, report: Report) -> Report:
        """Do all checks of a partition that can be done, and return the report with their results."""
        for _ in range(_TRIES):
            found = deepcopy(report)
            try:
                self._check(lineage, found)
            except FilesMoved:
                continue
            return found
        why = f"workers replaced files of partition {lineage.partition} {_TRIES} times while they were read"
        report.undone(why, *_CHECKS)
        return report

    def _check(self, lineage: Lineage, report: Report) -> None:
        try:
            manifest = lineage.newest()
        except LakeError as error:
            report.wrong("manifests", "damaged", str(error))
            report.undone(f"the newest manifest of partition {lineage.partition} is damaged", *_CHECKS)
            return
        if manifest is None:
            return
        if not manifest.topics:  # not in use
            self.files[manifest.partition] = manifest.seq, set()
            return
        report.count("manifests", "manifests")
        if manifest.lake_id != report.lake_id:
            report.wrong("manifests", "of another lake", f"{lineage.name(manifest.seq)} is of {manifest.lake_id}")
        with closing(Scratch(SCHEMAS, self.scratch)) as rows:
            self._compare(manifest, rows, report)

    def _compare(self, manifest: Manifest, rows: Scratch, report: Report) -> None:
        partition, topics = manifest.partition, [*manifest.topics.values()]
        try:
            files = [*table_files(self.storage, manifest)]
            past = [*closes(self.storage, manifest)]
            for holds in WITHOUT_ROWS:
                rows.add_table(holds, ranges(self.storage, manifest, holds))
        except (LakeError, FileNotFoundError) as error:
            report.wrong("files", "damaged", str(error))
            report.undone(f"an archive of partition {partition} is damaged", *_CHECKS)
            return
        self.files[partition] = manifest.seq, {*manifest.replaced, *(file.name for file in files)}
        rows.add("topics", [(each.name, each.first_offset, each.next_offset, each.closed_offset) for each in topics])
        if self.earlier_units is not None:
            rows.add_table("earlier_units", units_of_partition(self.earlier_units, manifest))
        report.gaps += manifest.gaps
        for flag, horizon in manifest.horizons.items():
            rows.add("horizons", [(flag, horizon.decided_through, horizon.events_since, horizon.longest_window)])
            report.kept("events", horizon.events_since)
            report.kept("facts", horizon.facts_since)
        store_files(self.storage, manifest, files, rows, report)
        contracts = self._contracts(manifest, report)
        rows.add("named_fields", [(name,) for name in self.named_fields])
        starts = None
        if self.topics is not None:
            self.total += sum(topic.next_offset - topic.first_offset for topic in topics)
            starts = self.topics.store(manifest, contracts, rows, self.copies, self._advance, report)
        rows.define(VIEWS)
        compare_totals(rows, manifest, report)
        restrict_to_current(rows, manifest)
        compare_offsets("account", rows, partition, report)
        if starts is None:
            return
        for check in ("input", "refused", "unit events", "dead letters"):
            compare_offsets(check, rows, partition, report)
        self.copies.expect(manifest, rows)
        if self.earlier_units is None:
            report.undone("files of earlier generations cannot be read", *CHECKS_OF_UNITS)
        elif len(contracts) == len(manifest.contracts):
            compare_units(rows, partition, PastCloses(manifest, past, contracts), starts, report)
        else:
            report.undone(f"contracts of partition {partition} are missing", *CHECKS_OF_UNITS)

    def _advance(self, offsets: int) -> None:
        self.done += offsets
        self.progress(self.done, self.total)

    def _contracts(self, manifest: Manifest, report: Report) -> dict[str, Contract]:
        """Return the contracts in use by version, as far as they are readable."""
        contracts = {}
        for version in manifest.contracts:
            name = f"contracts/{version}.yaml"
            report.count("contracts", "contracts")
            try:
                contract = load_contract(self.storage.read(name).decode(), name)
            except (ContractError, FileNotFoundError, UnicodeError):
                contract = None
            if contract is not None and contract.version == version:
                contracts[version] = contract
            else:
                report.wrong("contracts", "missing or changed", name)
        return contracts


def _named_fields(storage: Storage) -> set[str]:
    """Return the fields that a condition in any version of any flag file names."""
    fields: set[str] = set()
    for name in storage.list("contracts"):
        with suppress(ContractError, FileNotFoundError, UnicodeError):  # reported where the version is in use
            text = storage.read(name).decode()
            if "where" in text:
                fields |= load_contract(text, name).named_fields
    return fields
