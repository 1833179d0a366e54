"""Takes a partition over: finishes what its last writer left, and upgrades its state to the version at hand.

An upgrade is committed like a checkpoint in which nothing was read (see `sinks.committing.commit`). Its manifest names
the open events in files of this version, so workers of an older one refuse the partition from then on. Table files
stay, since every reader reads all versions, also in one lake; compactions write those again that lack columns.

**To add a column**, append it as nullable to the schema of its table or of events. No other code is needed: files
without it are read with nulls. Any other change needs a module like `sinks.formats.version_1`, which says what differed
before. If the format was released, raise `SCHEMA_VERSION`, so that older workers refuse what they would lose;
tests/stored_lakes/test_formats.py says when.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from contracts.errors import Fenced
from sinks.committing.commit import recover
from sinks.committing.manifest import SCHEMA_VERSION, Manifest
from sinks.formats import version_1
from sinks.formats.parquet import Stamp
from sinks.formats.segments import write_again
from sinks.maintenance.rewriting import NewFiles, Rewriter
from sinks.storage import Storage, StoredFile


def take_over(  # noqa: PLR0913 - what the worker provides, one argument each
    storage: Storage,
    partition: int,
    *,
    version: str,
    clock: Callable[[], int],
    new_id: Callable[[], str],
    on_step: Callable[[str], None] = lambda _: None,
) -> Manifest | None:
    """Return the newest manifest of a partition for this `version` of the software, or None if it has none.

    `clock` and `new_id` are as for a `Checkpointer`. An upgrade reports `steps("upgrade")` to `on_step`. After any
    error, call it again.
    """
    rewriter = Rewriter(storage, "upgrade", clock, new_id, on_step)
    while True:
        newest = recover(storage, partition)
        if newest is None:
            return None
        newest = newest.model_copy(update={"pipeline_version": version})
        if newest.schema_version == SCHEMA_VERSION:
            return newest
        with suppress(Fenced):  # then from the manifest of the other writer
            return rewriter.rewrite(newest, partial(_upgraded, storage, newest, rewriter.stage(newest)))


def _upgraded(storage: Storage, base: Manifest, stamp: Stamp, _files: object) -> NewFiles:
    """Write the segments and residue of version 1 again."""

    def is_old(file: StoredFile) -> bool:
        return version_1.wrote(file.name)

    segments = write_again(storage, base.segments, stamp, is_old)
    return NewFiles(stamp, segments, write_again(storage, base.residue, stamp, is_old))
