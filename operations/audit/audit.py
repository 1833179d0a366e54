"""The audit of a lake, one partition after the other.

All files and topics of a partition are read once into temporary tables, which are then compared. Workers may write
during the audit: it takes the newest manifest of a partition and ignores later manifests. If a file is replaced
before it was read, the partition is read again.
"""

from collections.abc import Callable, Collection
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import pyarrow as pa

from contracts.durations import Instant
from contracts.errors import ContractError, LakeError, SettingsError
from contracts.flags import Contract, load_contract
from operations.audit.generations import audit_earlier_generations, restrict_to_current, units_of_partition
from operations.audit.lake_files import FilesMoved, find_foreign_files, store_files
from operations.audit.offsets import SCHEMAS, VIEWS, ReroutedRecords, compare_offsets, compare_totals
from operations.audit.report import TOPIC_CHECKS, UNIT_CHECKS, AuditReport
from operations.audit.scope import AuditScope, scope_since
from operations.audit.scratch import ScratchTables
from operations.audit.topics import AuditedTopics
from operations.audit.units import PastCloses, compare_units
from operations.memory import gc_disabled
from sinks.committing.archives import FATES_WITHOUT_ROWS, read_closes, read_ranges, table_files
from sinks.committing.lineage import Lineage, lineages, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.storage import Storage
from unit_metrics.tasks.progress import Progress, no_progress

_PARTITION_CHECKS: Final = ("contracts", "files", "account", "totals", *TOPIC_CHECKS)
_MAX_ATTEMPTS: Final = 5  # to read a partition while workers replace its files


def audit(
    storage: Storage,
    topics: AuditedTopics | None,
    *,
    partitions: Collection[int] | None = None,
    since: Instant | None = None,
    progress: Progress = no_progress,
) -> AuditReport:
    """Audit the lake, or some of its partitions. Without `topics`, check only that its files are consistent.

    If a topic does not hold all records any more, units with earlier records are left out, and the report says so.
    With `since`, only the later closes are repeated; see `scope`.

    Raises LakeError if there is no lake, SettingsError if it lacks one of the partitions, KafkaUnavailable and
    StorageUnavailable.
    """
    report = AuditReport(read_lake_id(storage), since)
    table_file_names = storage.list("tables")
    lineage_by_partition = {lineage.partition: lineage for lineage in lineages(storage)}
    report.partitions = sorted(lineage_by_partition if partitions is None else set(partitions))
    if unknown := [number for number in report.partitions if number not in lineage_by_partition]:
        raise SettingsError(
            f"the lake has no partition {unknown[0]}; it has: {', '.join(map(str, lineage_by_partition)) or 'none'}"
        )
    with gc_disabled(), closing(ScratchTables(ReroutedRecords.SCHEMAS)) as copy_tables:
        copies = ReroutedRecords(copy_tables)
        earlier_units = audit_earlier_generations(storage, report)
        auditor = _PartitionAuditor(storage, topics, copies, progress, earlier_units, _named_fields(storage))
        for partition in report.partitions:
            report = auditor.audit_partition(lineage_by_partition[partition], report)
        if partitions is None:  # these two checks need all partitions
            skipped_partitions = lineage_by_partition.keys() - auditor.files.keys()
            find_foreign_files(storage, table_file_names, auditor.files, skipped_partitions, report)
            if topics is not None:
                copies.compare(topics.reader, report)
        else:
            report.mark_incomplete("only some partitions were audited", "foreign files", "copies")
    if topics is None:
        report.mark_incomplete("the topics were not read", *TOPIC_CHECKS)
    return report


@dataclass(slots=True)
class _PartitionAuditor:
    """Audits partitions, and keeps the state that spans them."""

    storage: Storage
    topics: AuditedTopics | None
    copies: ReroutedRecords
    progress: Progress
    earlier_units: pa.Table | None
    """Units with records of earlier generations; None if they are unknown."""
    named_fields: set[str]
    files: dict[int, tuple[int, set[str]]] = field(default_factory=dict)
    """By partition: the number of the manifest that was audited, and the table files that it names."""

    def audit_partition(self, lineage: Lineage, report: AuditReport) -> AuditReport:
        """Run all possible checks on a partition, and return a copy of the report with their results.

        If workers replace a file meanwhile, the attempt's results are discarded and the partition is read again.
        """
        for _ in range(_MAX_ATTEMPTS):
            extended_report = deepcopy(report)
            with suppress(FilesMoved):
                self._check_partition(lineage, extended_report)
                return extended_report
        reason = f"workers replaced files of partition {lineage.partition} {_MAX_ATTEMPTS} times while they were read"
        report.mark_incomplete(reason, *_PARTITION_CHECKS)
        return report

    def _check_partition(self, lineage: Lineage, report: AuditReport) -> None:
        """Check a partition's newest manifest, and then everything that it names."""
        try:
            manifest = lineage.newest()
        except LakeError as error:
            report.add_fault("manifests", "damaged", str(error))
            report.mark_incomplete(
                f"the newest manifest of partition {lineage.partition} is damaged", *_PARTITION_CHECKS
            )
            return
        if manifest is None:
            return
        if not manifest.topics:  # the current generation does not use this partition
            self.files[manifest.partition] = manifest.seq, set()
            return
        report.count("manifests", "manifests")
        if manifest.lake_id != report.lake_id:
            report.add_fault(
                "manifests", "of another lake", f"{lineage.name(manifest.seq)} belongs to the lake {manifest.lake_id}"
            )
        with closing(ScratchTables(SCHEMAS)) as tables:
            self._check_contents(manifest, tables, report)

    def _check_contents(self, manifest: Manifest, tables: ScratchTables, report: AuditReport) -> None:
        """Load a partition's files and Kafka records into the temporary tables, and run the checks on them.

        The checks of totals and offsets need only the lake. The other checks are skipped if the topics cannot be read.
        """
        partition = manifest.partition
        try:
            files = [*table_files(self.storage, manifest)]
            past_closes = [*read_closes(self.storage, manifest)]
            for fate in FATES_WITHOUT_ROWS:
                tables.add_table(fate, read_ranges(self.storage, manifest, fate))
        except (LakeError, FileNotFoundError) as error:
            report.add_fault("files", "damaged", str(error))
            report.mark_incomplete(f"an archive of partition {partition} is damaged", *_PARTITION_CHECKS)
            return

        # Files that a compaction has just replaced may still exist, and are not foreign.
        self.files[partition] = manifest.seq, {*manifest.replaced, *(file.name for file in files)}
        place = f"Partition {report.partitions.index(partition) + 1} of {len(report.partitions)}"
        self.progress(f"{place}: reading files", None)
        scope = AuditScope(files)
        if report.since is not None:
            scope = scope_since(self.storage, manifest, files, past_closes, report.since)
        unread_files = {*files}.difference(scope.files)
        report.left_out["files"] += len(unread_files)
        report.left_out["facts"] += sum(file.rows for file in unread_files if file.table == "facts")
        offsets = self._store_manifest(manifest, scope, tables, report)
        store_files(self.storage, manifest, scope.files, tables, report)
        contracts = self._load_contracts(manifest, report)
        tables.add("named_fields", [(name,) for name in self.named_fields])

        start_offsets = None
        if self.topics is not None:
            advance = self._begin_step(f"{place}: reading topics", offsets)
            start_offsets = self.topics.store(manifest, scope, contracts, tables, self.copies, advance, report)

        self.progress(f"{place}: comparing offsets", None)
        tables.define(VIEWS)
        compare_totals(tables, manifest, unread_files, report)
        restrict_to_current(tables, manifest)
        compare_offsets("account", tables, partition, report)
        if start_offsets is None:  # the topics were not read
            return

        for check in ("input", "refused", "unit events", "dead letters"):
            compare_offsets(check, tables, partition, report)
        self.copies.add_rerouted(manifest, tables)
        if self.earlier_units is None:
            report.mark_incomplete("files of earlier generations cannot be read", *UNIT_CHECKS)
        elif len(contracts) == len(manifest.contracts):
            past = PastCloses(manifest, past_closes, contracts, scope)
            begin_step = partial(self._begin_step, f"{place}: joining units")
            compare_units(tables, past, start_offsets, begin_step, report)
        else:
            report.mark_incomplete(f"contracts of partition {partition} are missing", *UNIT_CHECKS)

    def _store_manifest(self, manifest: Manifest, scope: AuditScope, tables: ScratchTables, report: AuditReport) -> int:
        """Add a manifest's offsets and horizons to the temporary tables, and its gaps and retention to the report.

        Returns the number of offsets to audit.
        """
        offsets = 0
        for topic in manifest.topics.values():
            first = scope.first_offsets.get(topic.name, topic.first_offset)
            tables.add("topics", [(topic.name, topic.first_offset, topic.next_offset, topic.closed_offset, first)])
            report.left_out["offsets"] += first - topic.first_offset
            offsets += topic.next_offset - first
        if self.earlier_units is not None:
            tables.add_table("earlier_units", units_of_partition(self.earlier_units, manifest))
        report.gaps += manifest.gaps
        for flag, horizon in manifest.horizons.items():
            tables.add("horizons", [(flag, horizon.decided_through, horizon.events_since, horizon.longest_window)])
            report.record_retention("events", horizon.events_since)
            report.record_retention("facts", horizon.facts_since)
        return offsets

    def _begin_step(self, step: str, total: int) -> Callable[[int], None]:
        """Return a function that adds to the finished items of a step, and reports its progress."""
        done = 0

        def advance(items: int) -> None:
            nonlocal done
            done += items
            self.progress(step, done / max(total, 1))

        return advance

    def _load_contracts(self, manifest: Manifest, report: AuditReport) -> dict[str, Contract]:
        """Return the manifest's contracts by version, leaving out any contract that cannot be read."""
        contracts = {}
        for version in manifest.contracts:
            name = f"contracts/{version}.yaml"
            report.count("contracts", "contracts")
            contract = None
            with suppress(ContractError, FileNotFoundError, UnicodeError):
                contract = load_contract(self.storage.read(name).decode(), name)
            if contract is not None and contract.version == version:
                contracts[version] = contract
            else:
                report.add_fault("contracts", "missing or changed", name)
        return contracts


def _named_fields(storage: Storage) -> set[str]:
    """Return the fields that a condition in any version of any flag file names."""
    fields: set[str] = set()
    for name in storage.list("contracts"):
        # An unreadable contract is reported by the audit of each partition that uses it.
        with suppress(ContractError, FileNotFoundError, UnicodeError):
            text = storage.read(name).decode()
            if "where" in text:  # saves parsing the files that have no conditions
                fields |= load_contract(text, name).named_fields
    return fields
