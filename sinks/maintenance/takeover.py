"""Takes a partition over: finishes its last writer's commit, and upgrades its state to the current format.

An upgrade is committed like a checkpoint in which nothing was read (see `sinks.committing.commit`). Its manifest names
the open events in files of the current format, so older workers refuse the partition from then on. Table files stay,
since readers accept any mix of formats. Compactions later rewrite the table files that lack columns.

**To add a column**, append it as nullable to the schema of its table or of events. No other code is needed: files
without it are read with nulls. Any other change needs a module like `sinks.formats.version_1`, which says what differed
before. If the format was released, raise `SCHEMA_VERSION`, so that older workers refuse what they would lose;
tests/stored_lakes/test_formats.py says when. Also raise it if the same records give other rows, since the audit
recomputes only what the current format has read.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from contracts.durations import Instant
from contracts.errors import DamagedFile, Fenced
from sinks.committing.commit import recover_partition
from sinks.committing.first_windows import read_first_windows
from sinks.committing.manifest import SCHEMA_VERSION, FileRef, Manifest
from sinks.formats import version_1
from sinks.formats.parquet import FileOrigin
from sinks.formats.segments import rewrite_state_files
from sinks.maintenance.rewriting import NewFiles, PartitionRewriter
from sinks.storage import Storage, StoredFile


def take_over(  # noqa: PLR0913 - what the worker provides, one argument each
    storage: Storage,
    partition: int,
    *,
    version: str,
    clock: Callable[[], Instant],
    new_id: Callable[[], str],
    on_step: Callable[[str], None] = lambda _: None,
) -> Manifest | None:
    """Return the newest manifest of a partition for this `version` of the software, or None if it has none.

    `clock`, `new_id` and `on_step` are as for a `PartitionRewriter` named "upgrade". After any error, call it again.
    """
    rewriter = PartitionRewriter(storage, "upgrade", clock, new_id, on_step)
    while True:
        newest = recover_partition(storage, partition)
        if newest is None:
            return None
        newest = newest.model_copy(update={"pipeline_version": version})
        lacks_first_windows = newest.first_windows is None and not newest.sealed  # no commit may follow a seal
        if newest.schema_version == SCHEMA_VERSION and not lacks_first_windows:
            return newest
        with suppress(Fenced):  # retry from the other writer's manifest
            return rewriter.rewrite(newest, partial(_upgrade_files, storage, newest, rewriter.stage(newest)))


def _upgrade_files(storage: Storage, base: Manifest, origin: FileOrigin, files: Sequence[FileRef]) -> NewFiles:
    """Rewrite the segments and residue of format 1 in the current format, and add `first_windows` to the manifest."""

    def is_old(file: StoredFile) -> bool:
        return version_1.wrote(file.name)

    segments = rewrite_state_files(storage, base.segments, origin, is_old)
    residue = rewrite_state_files(storage, base.residue, origin, is_old)

    first_windows = base.first_windows
    if first_windows is None:
        with suppress(FileNotFoundError, DamagedFile):  # the worker does not need that file; the next owner tries again
            first_windows = read_first_windows(storage, files)
    return NewFiles(
        origin, segments, residue, fields={"first_windows": first_windows, "upgraded_at": base.older_offsets}
    )
