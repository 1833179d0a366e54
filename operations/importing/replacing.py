"""Swaps a local lake for a rebuilt lake. Stored events never change, so this is how an import is replaced."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from contracts.errors import StorageUnavailable
from sinks.committing.lineage import LAKE_FILE
from sinks.folders import Folder
from sinks.formats.tables import TABLES
from sinks.storage import is_bucket
from sinks.storage.paths import exists

_BUILDING: Final = ".building"
_BUILT: Final = ".built"
_IMPORT_DIRECTORIES: Final = (
    *(Folder.MANIFESTS, Folder.SEGMENTS, Folder.STAGING, Folder.ARCHIVES),
    *(Folder.CONTRACTS, Folder.RELEASES, Folder.RELEASE_INDEX, Folder.IMPORTS),
    *(f"{Folder.TABLES}/{name}" for name in TABLES),
    Folder.REPLAYS,  # waivers name positions, which other rows have in the new lake
)
"""The directories that a rebuild replaces. Everything else, such as the tables of metrics, belongs to the user."""


@contextmanager
def rebuilding(lake: str) -> Iterator[str]:
    """Yield a directory for a new lake, which replaces the old lake if the block ends without an error."""
    building = Path(lake, _BUILDING)
    shutil.rmtree(building, ignore_errors=True)
    try:
        yield str(building)
        building.rename(Path(lake, _BUILT))
    finally:
        shutil.rmtree(building, ignore_errors=True)
    finish_replacement(lake)


def finish_replacement(lake: str) -> None:
    """Move a completely rebuilt lake into place, if there is one. This may be interrupted and repeated."""
    built = Path(lake, _BUILT)
    if is_bucket(lake) or not built.exists():
        return
    try:
        if (built / LAKE_FILE).exists():  # this file moves last, so no reader opens a half-replaced lake
            Path(lake, LAKE_FILE).unlink(missing_ok=True)
            for name in _IMPORT_DIRECTORIES:
                if exists(Path(lake, name)):
                    shutil.rmtree(Path(lake, name))
                # Link the files instead of moving them, so that an interrupted run can start again.
                if (built / name).exists():
                    shutil.copytree(
                        built / name, Path(lake, name), copy_function=lambda old, new: Path(new).hardlink_to(old)
                    )
            (built / LAKE_FILE).rename(Path(lake, LAKE_FILE))
        shutil.rmtree(built)
    except OSError as error:
        raise StorageUnavailable(
            f"cannot replace the lake {lake}: {error.strerror}; fix that, and import again"
        ) from None
