"""Carries out a request of `evidence forget`, in four steps.

1. `subjects` finds the units that have the IDs as an attribute, and the requests that are named after them.
2. `UnitRemover` removes their rows from each partition, and replaces the IDs in the rows of other units.
3. Both steps are repeated once workers have read all records that were published before the request.
4. The IDs are erased from histories, and tombstones keep the records from returning.

Until the request is complete, a journal in the lake stores it, its units and the key for pseudonyms. So the next
command finishes a killed request, even if that has deleted the rows by which it found some units.
"""

import hashlib
import hmac
import secrets
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Final

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile, Fenced
from contracts.events import ANONYMOUS_UNIT_PREFIX
from contracts.text.formatting import count_of
from operations.forget.subjects import Attribute, requests_of_users, units_in_any_case, units_with_attributes
from sinks.committing.commit import detect_fencing
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import Lineage, lineages, newest_manifests, read_lake_id
from sinks.folders import Folder
from sinks.forget_journals import Journal, JournalFiles, unfinished_requests
from sinks.maintenance.forgetting import UnitMatches, UnitRemover
from sinks.maintenance.mentions import MIN_SEARCHED_ID_LENGTH, IdMention, MentionEraser
from sinks.maintenance.side_files import erase_in_histories, unreachable_files
from sinks.maintenance.tombstones import TombstoneCutoff, TombstoneStore, any_case_id, attribute_id
from sinks.storage import open_storage
from sinks.storage.temporary import process_directory
from unit_metrics.tasks.progress import Progress, no_progress

_MAX_HINTS: Final = 10


@dataclass(slots=True)
class ErasureResult:
    """The result of a request."""

    rows: UnitMatches = field(default_factory=UnitMatches)
    replaced: Counter[str] = field(default_factory=Counter)
    """How often a pseudonym has replaced an ID, by column."""
    not_found: list[str] = field(default_factory=list)
    remaining: list[str] = field(default_factory=list)
    """Messages that say where the lake may still contain a forgotten ID, and how to remove it."""
    notes: list[str] = field(default_factory=list)
    incomplete_reason: str = ""
    """Why the lake may still receive rows of the forgotten units; usually empty."""


@dataclass
class ErasureRequest:
    """One request to forget units. Call either `preview` or `run`, once."""

    lake: str
    ids: Collection[str]
    attributes: Collection[Attribute] = ()
    _: KW_ONLY
    keep_facts: bool = False
    has_sources: bool = False
    """Whether a relay is in use. A relay may publish a unit's old events later, with new Kafka timestamps."""
    repeats: Mapping[str, TombstoneCutoff] = field(default_factory=dict)
    """After a restore: the lost tombstones by digest, from which `ids` were recovered. They are stored at the end."""
    clock: Callable[[], Instant]
    new_id: Callable[[], str]
    progress: Progress = no_progress
    resumes: JournalFiles | None = None
    """The journal, if this request finishes that of another command."""

    def __post_init__(self) -> None:
        """Open the lake, and resume the journal of the same request if there is one.

        Raises LakeError without a lake.
        """
        self._storage = open_storage(self.lake)
        lake_id = read_lake_id(self._storage)
        self._tombstones = TombstoneStore(self._storage, lake_id)
        self._manifests = newest_manifests(self._storage)
        self._contracts = stored_contracts(self._storage, self._manifests)
        self.metrics = [metric for contract in self._contracts for metric in contract.plain_metrics]
        """The metrics of all flag files in the lake."""

        self._requested_ids = {*self.ids, *(value for _, value in self.attributes)}
        self._matched_values = set[str]()
        self._lookalikes = set[str]()
        """The IDs of units and attributes that differ from a forgotten ID only in capitals. They may be other users."""
        # If a metric joins by an attribute such as customer_id, the requested IDs are also searched in that attribute.
        unit_attributes = {metric.unit for metric in self.metrics if metric.unit}
        self._attributes = {*self.attributes, *((name, unit) for name in unit_attributes for unit in self.ids)}

        # A repetition that was killed recovers fewer IDs the next time, but must find its journal.
        request = msgspec.json.encode([lake_id, None if self.repeats else sorted(self.ids), sorted(self.attributes)])
        self._files = self.resumes or JournalFiles(self._storage, hashlib.sha256(request).hexdigest()[:32])
        self._journal = Journal(secrets.token_bytes(32), set(), {*self.ids}, {*self.attributes}, self.keep_facts)
        with suppress(msgspec.DecodeError):  # a damaged journal of the same request is replaced
            if earlier := self._files.read():
                self._journal.key = earlier.key
                self._journal.units = earlier.units
        self._result = ErasureResult()
        self._has_damaged_partition = False

    def preview(self) -> ErasureResult:
        """Return what `run` would do, and write nothing."""
        self._find_units()
        remover = self._new_remover()
        for lineage in lineages(self._storage):
            self._result.rows.add(self._search_partition(remover, lineage))
        if others := self._other_requests():
            self._result.notes.append(f"The command would also finish {count_of(len(others), 'earlier deletion')}.")
        return self._finish(dry_run=True)

    def run(self, await_workers: Callable[[], str]) -> ErasureResult:
        """Carry out this request and all unfinished requests, and return what was done and what remains.

        `await_workers` waits until the lake has all published records, or returns why it cannot.
        """
        process_directory()  # deletes the temporary files of commands that were killed
        has_own_work = bool(self._requested_ids or self.repeats)
        if has_own_work:
            self._files.save(self._journal)

        # Requests that delete facts come first: they could not find the facts that another request has renamed.
        others: list[ErasureResult] = []
        if self.keep_facts:
            others += self._finish_others(await_workers, keep_facts=False)
        if has_own_work:
            self._erase(await_workers)
            self._files.delete()
        if not self.keep_facts:
            others += self._finish_others(await_workers, keep_facts=False)
        others += self._finish_others(await_workers, keep_facts=True)

        result = self._result
        for other in others:
            result.rows.add(other.rows)
            result.replaced.update(other.replaced)
            result.remaining += other.remaining
            result.incomplete_reason = result.incomplete_reason or other.incomplete_reason
        result.remaining = [*dict.fromkeys(result.remaining)]
        result.not_found = [identifier for identifier in result.not_found if identifier not in result.rows.units]
        if others:
            result.notes.append(f"This includes {count_of(len(others), 'earlier deletion')} that had not finished.")
        return result

    def _other_requests(self) -> list[str]:
        return [name for name in unfinished_requests(self._storage) if name != self._files.request_id]

    def _finish_others(self, await_workers: Callable[[], str], *, keep_facts: bool) -> Iterator[ErasureResult]:
        """Finish the other journals that keep facts, or those that do not, and yield their results."""
        for request_id in self._other_requests():
            files = JournalFiles(self._storage, request_id)
            try:
                journal = files.read()
            except msgspec.DecodeError:
                problem = f"{Folder.FORGETTING}/{request_id}* is damaged; forget the IDs in it again, and delete it"
                self._result.remaining.append(problem)
                continue
            if journal is None or keep_facts != (self.keep_facts if journal.keep_facts is None else journal.keep_facts):
                continue

            ids = journal.units if journal.ids is None else journal.ids
            other = replace(
                self, ids=ids, attributes=journal.attributes, keep_facts=keep_facts, repeats={}, resumes=files
            )
            yield other.resume(await_workers)

    def resume(self, await_workers: Callable[[], str]) -> ErasureResult:
        """Carry out another command's request. Nobody will repeat it, so its journal stays while work remains.

        Unread records of its units are no such work, since tombstones drop them. But they may reveal further units.
        """
        self._erase(await_workers)
        if not (self._has_damaged_partition or (self._result.incomplete_reason and self._attributes)):
            self._files.delete()
        return self._result

    def _erase(self, await_workers: Callable[[], str]) -> None:
        """Remove the units, and again after `await_workers` for the records that were in Kafka. Add tombstones."""
        began = self.clock()
        self._find_units()
        remover = self._save_journal_and_new_remover()
        self._remove(remover)

        while not self._result.incomplete_reason:
            self._result.incomplete_reason = await_workers()
            if self._find_units():
                remover = self._save_journal_and_new_remover()
            removed = self._remove(remover)
            if not removed["refused.rerouted"]:  # copies of rerouted records may still be unread
                break

        # A relay may publish old events later, with new Kafka timestamps. Their event time must then be cut off too.
        cutoff = TombstoneCutoff(began, began) if self.has_sources else TombstoneCutoff(record_time=began)
        cutoffs = dict.fromkeys(self._journal.units, cutoff)
        ambiguous = {*map(any_case_id, self._lookalikes)}
        cutoffs |= dict.fromkeys({*map(any_case_id, self._journal.units)} - ambiguous, cutoff)
        # A tombstone for an attribute makes workers drop the records that have it. While records are unread, add no
        # such tombstone: when the command is repeated, it needs these records to find further units to forget.
        if not self._result.incomplete_reason:
            cutoffs |= {attribute_id(*attribute): cutoff for attribute in self._attributes}
        self._tombstones.add(cutoffs, self.new_id)
        if self.repeats:
            self._tombstones.add_digests(self.repeats, self.new_id)

        self._finish(dry_run=False)

    def _find_units(self) -> bool:
        """Add the matching units to the journal in memory, and find their lookalikes; return whether any is new."""
        known_counts = len(self._journal.units), len(self._lookalikes)
        self._journal.units |= self._requested_ids
        for unit, value in units_with_attributes(self.lake, self._attributes):
            # With --keep-facts, a forgotten unit's facts stay under a pseudonym. Do not forget that pseudonym again.
            is_kept_pseudonym = self.keep_facts and unit.removeprefix(ANONYMOUS_UNIT_PREFIX).startswith("forgotten-")
            if value not in self._requested_ids:
                self._lookalikes.add(value)
            elif not is_kept_pseudonym:
                self._journal.units.add(unit)
                self._matched_values.add(value)
        for unit, user in requests_of_users(self._storage, self._journal.units):
            self._journal.units.add(unit)
            self._matched_values.add(user)
        self._lookalikes |= units_in_any_case(self._storage, self._journal.units)
        self._lookalikes -= self._journal.units
        return (len(self._journal.units), len(self._lookalikes)) != known_counts

    def _save_journal_and_new_remover(self) -> UnitRemover:
        """Save the journal, so that a killed command can be resumed, and return a remover for its units."""
        self._files.save(self._journal)
        return self._new_remover()

    def _new_remover(self) -> UnitRemover:
        return UnitRemover(
            self._storage,
            frozenset(self._journal.units),
            clock=self.clock,
            new_id=self.new_id,
            rename=self._pseudonym if self.keep_facts else None,
            mentions=self._mention_eraser(),
            on_found=self._add_tombstones,
            progress=self.progress,
        )

    def _mention_eraser(self) -> MentionEraser:
        """Return the eraser that replaces the forgotten IDs by pseudonyms in the data of other units."""
        metric_fields = {metric.field for metric in self.metrics if metric.field}
        return MentionEraser(self._journal.units, self._pseudonym, metric_fields, self._lookalikes, self._attributes)

    def _pseudonym(self, text: str) -> str:
        """Return the replacement for an ID.

        It is stable within this request, and cannot be reversed without its key.
        """
        return f"forgotten-{hmac.digest(self._journal.key, text.encode(), hashlib.sha256).hex()[:32]}"

    def _add_tombstones(self, matches: UnitMatches) -> None:
        """Add a tombstone for each unit that was found, which drops its events up to the newest time found."""
        if matches.units:
            self._tombstones.add(
                {unit: TombstoneCutoff(event_time=time) for unit, time in matches.units.items()}, self.new_id
            )

    def _remove(self, remover: UnitRemover) -> Counter[str]:
        """Remove the units from all partitions; return the number of their rows by fate."""
        matches = UnitMatches()
        self._result.remaining.clear()
        self._result.rows.remaining.clear()
        for lineage in lineages(self._storage):
            try:
                matches.add(remover.forget(lineage.partition))
            except DamagedFile as error:
                self._has_damaged_partition = True
                self._result.remaining.append(f"partition {lineage.partition} was not changed: {error}")
        self._result.rows.add(matches)
        return matches.removed + matches.renamed

    def _search_partition(self, remover: UnitRemover, lineage: Lineage) -> UnitMatches:
        """Return the rows of a partition that would be removed. Searches again if workers replace a file meanwhile."""
        while (manifest := lineage.newest()) is not None:
            with suppress(Fenced), detect_fencing(self._storage, manifest):  # workers have replaced a file
                return remover.find(manifest)
        return UnitMatches()

    def _finish(self, *, dry_run: bool) -> ErasureResult:
        """Erase the IDs from the histories, unless it is a dry run, and complete the result with counts and notes."""
        result = self._result
        mentions = self._mention_eraser()
        for mention, count in result.rows.erased.items():
            result.replaced[mention.column] += count
        if files := erase_in_histories(self._storage, mentions, dry_run=dry_run):
            result.replaced["history"] = files

        mentioned = {mention.identifier.lower() for mention in (*result.rows.erased, *result.rows.remaining)}
        without_rows = self._requested_ids - result.rows.units.keys() - self._matched_values
        result.not_found = sorted(identifier for identifier in without_rows if identifier.lower() not in mentioned)
        result.remaining += [
            f"{lookalike} differs only in capitals, and stays; if it is the same person, forget that spelling too"
            for lookalike in sorted(self._lookalikes)
        ]
        result.remaining += map(_explain_remaining, sorted(result.rows.remaining))
        result.remaining += unreachable_files(self._storage, mentions)
        result.remaining += self._describe_unsearchable()
        result.notes += self._notes(dry_run=dry_run)
        return result

    def _describe_unsearchable(self) -> Iterator[str]:
        """Yield a message for each place that may still hold an ID, but that this request cannot clean.

        These are the closed windows of flags that do not store a requested attribute.
        """
        used = {version for manifest in self._manifests for version in manifest.contracts}
        # A flag file with a list of attributes stores only these attributes.
        restricted = [
            contract for contract in self._contracts if contract.version in used and contract.attributes is not None
        ]
        for name in sorted({name for name, _ in self.attributes}):
            flags = sorted({contract.flag_key for contract in restricted if name not in (contract.attributes or ())})
            if flags:
                yield (
                    f"closed windows of {', '.join(flags)} cannot be searched by {name}, since the flag file does not "
                    "list it under attributes; look the units up in your own systems, and forget them by ID"
                )

    def _notes(self, *, dry_run: bool) -> Iterator[str]:
        """Yield hints for the user: IDs too short to search for, effects of --keep-facts, and related units."""
        too_short = sorted(identifier for identifier in self._requested_ids if len(identifier) < MIN_SEARCHED_ID_LENGTH)
        if too_short:
            yield (
                f"IDs of under {MIN_SEARCHED_ID_LENGTH} characters, such as {too_short[0]}, are not searched in the "
                "texts and numbers of other units' records."
            )
        if self.keep_facts:
            if names := sorted({metric.name for metric in self.metrics if metric.table}):
                yield (
                    f"--keep-facts changes the metrics from tables ({', '.join(names)}): their rows no longer match "
                    "the renamed units. To keep a test's figures, save its readout first."
                )
            return

        in_attributes = [mention for mention in sorted(self._result.rows.erased) if mention.column == "attributes"]
        for identifier, _, name in in_attributes[:_MAX_HINTS]:
            value = identifier if dry_run else self._pseudonym(identifier)
            yield (
                f"Other units name {identifier} in their attribute {name}; they stay, with a pseudonym in its place. "
                f"To remove them too: evidence forget --attribute {shlex.quote(f'{name}={value}')}"
            )


def _explain_remaining(mention: IdMention) -> str:
    """Return the message for a mention of an ID that could not be erased, with what the user can do."""
    identifier, column, name = mention
    if column == "unit_id":
        return f"the ID of the unit {name} contains {identifier}; if it is the same person, forget that unit too"
    if column == "attributes":
        return (
            f"other units have {identifier} in their attribute {name}; if it is the same person, forget them with "
            f"--attribute {name}=VALUE"
        )
    return f"other units have {identifier} in the column {column}, which cannot be changed; forget these units too"
