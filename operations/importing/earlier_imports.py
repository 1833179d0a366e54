"""Finds which earlier imports of a local lake a new import repeats or replaces."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from contracts.errors import UnreadableTable
from operations.importing.choices import ImportChoices
from operations.importing.matching_rows import UnexplainedRows
from operations.importing.spool import ImportOverlap
from sinks.folders import Folder
from sinks.imports import ImportRecord
from sinks.storage import is_bucket
from sinks.storage.paths import exists
from unit_metrics.files.listing import DataFile, find_files


@dataclass(frozen=True, slots=True)
class EarlierImports:
    """The earlier imports of a lake, compared with the files of a new import."""

    lake: str
    records: Sequence[ImportRecord]
    files: Mapping[str, str]
    """The new import's files, as `file_digests` returns them."""

    @property
    def same_content(self) -> list[ImportRecord]:
        """The earlier imports whose files had the same content, under any name."""
        return [record for record in self.records if sorted(record.files.values()) == sorted(self.files.values())]

    def of_flags(self, flags: Collection[str]) -> list[ImportRecord]:
        """Return the earlier imports into any of these flags."""
        return [record for record in self.records if not {*record.flags}.isdisjoint(flags)]

    def latest_of_same_files(self, flag_key: str | None) -> ImportRecord | None:
        """Return the newest import of files with these names or this content."""
        for record in reversed(self.records):
            is_same = record.files.keys() == self.files.keys() or record in self.same_content
            if is_same and (flag_key is None or flag_key in record.flags):
                return record
        return None

    def with_other_options(self, flags: Collection[str], choices: ImportChoices) -> list[ImportRecord]:
        """Return the earlier imports of the same content into these flags, if any of them used different options."""
        same_content = [record for record in self.of_flags(flags) if record in self.same_content]
        return same_content if any(choices_of(record) != choices for record in same_content) else []

    def restated_by(self, record: ImportRecord, overlap: ImportOverlap, *, may_differ: bool) -> list[ImportRecord]:
        """Return the earlier imports that `record` replaces, because it is a corrected or longer export of them.

        Such an import has the same file names and flags, and its time span lies within that of `record`. Raises
        UnexplainedRows if rows have changed, but no earlier import is covered completely, unless the user has said why
        they `may_differ`.
        """
        same_name = [
            earlier
            for earlier in self.records
            if earlier.files.keys() == self.files.keys() and earlier.flags == record.flags
        ]
        if same_name and same_name[-1].files == self.files:  # the content is unchanged too
            same_name = []
        first, last = record.span
        covered = [earlier for earlier in same_name if first <= earlier.span[0] and earlier.span[1] <= last]
        # Rows have changed if they have other values now, or if a file of the same name no longer has them.
        has_changed_rows = overlap.restated or bool(same_name and overlap.omitted)

        # A longer export without changed rows can simply be added if the lake cannot be rebuilt.
        if covered and (has_changed_rows or self.rebuild_obstacle(covered) is None):
            return covered
        if has_changed_rows and not may_differ:
            raise UnexplainedRows(
                f"the lake has rows of {Path(next(iter(self.files))).name} with other values; add --replace to replace "
                f"the earlier imports of {', '.join(record.flags)}, say what the rows are with --matching-rows, "
                "or name another test with --flag"
            )
        return []

    def rebuild_obstacle(self, outdated: Sequence[ImportRecord]) -> str | None:
        """Return why the lake cannot be rebuilt without the outdated imports; None if it can."""
        if is_bucket(self.lake):
            return "the lake is in a bucket"
        if not self.records[0].began_lake:
            return "an earlier version has written to the lake"
        if exists(Path(self.lake, Folder.FORGOTTEN)):
            return "units were forgotten, and would come back"
        for record in self.records:
            if record in outdated:
                continue
            for name, digest in record.files.items():
                if not _is_unchanged(name, digest):
                    return f"the lake also has {name}, which has changed or is gone"
        return None


def distinct_files(paths: Sequence[str]) -> list[DataFile]:
    """Return each file of these paths once, even if both a relative and an absolute path name it."""
    files = [file for path in paths for file in find_files(path)]
    by_absolute_name = {_absolute_name(file): file for file in files}
    return [*by_absolute_name.values()]


def file_digests(files: Sequence[DataFile]) -> dict[str, str]:
    """Return the SHA-256 of each file, by its absolute path or URL."""
    digests = {}
    for file in files:
        digest = hashlib.sha256()
        with file.open() as stream:
            while piece := stream.read(4 * 2**20):
                digest.update(piece)
        digests[_absolute_name(file)] = digest.hexdigest()
    return digests


def choices_of(record: ImportRecord) -> ImportChoices:
    """Return the options with which an earlier import was made."""
    return msgspec.convert(record.options, ImportChoices)


def _absolute_name(file: DataFile) -> str:
    return file.name if file.bucket else str(Path(file.name).absolute())


def _is_unchanged(name: str, digest: str) -> bool:
    """Return whether a file still exists, and has this SHA-256."""
    try:
        return [*file_digests(find_files(name)).values()] == [digest]
    except UnreadableTable:
        return False
