"""The `Storage` interface, and the code that its implementations share."""

import re
from collections.abc import Buffer, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from contextvars import copy_context
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from pydantic import BaseModel, ConfigDict, NonNegativeInt
from zlib_ng import zlib_ng

from contracts.errors import DamagedFile

if TYPE_CHECKING:
    from sinks.storage.blocks import BlockReader

LAKE_FILE: Final = "lake.json"
"""The first file of a lake, which has its identity."""

DAMAGED_FILE_FIX: Final = "restore it from a backup of the lake, or start a new lake and replay the topics"
"""The fix that error messages give for a damaged file of the lake."""

BLOCK_BYTES: Final = 256 << 10
"""Parts of files are downloaded and cached in blocks of this size. Manifests depend on it: see `BlockedFile`."""

_THREADS: Final = 16  # each request to a bucket takes some 20 ms, however small it is

_COLOUR: Final = re.compile(r"\x1b\[\d+m")
_ERROR: Final = re.compile(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", re.DOTALL)


class FileIdentity(NamedTuple):
    """The fields of a `StoredFile`, which tell it from any other file."""

    name: str
    size: int
    crc32: int


class StoredFile(BaseModel):
    """A file, with the size and checksum that show whether it was changed."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, revalidate_instances="always")

    name: str
    rows: NonNegativeInt
    size: NonNegativeInt
    """Bytes."""
    crc32: NonNegativeInt


class BlockedFile(StoredFile):
    """A file whose parts can be verified without the rest."""

    block_crcs: tuple[NonNegativeInt, ...] = ()
    """The CRC-32 of the file up to the end of each full block. Files from before lake format 8 have none."""


class ChecksummedWriter:
    """A file being written. Counts the bytes and computes their CRC-32, so that a reader can notice a change.

    It has the methods that pyarrow needs of a Python file. `write` raises `StorageUnavailable`.
    """

    closed = False

    def __init__(self, put: Callable[[memoryview], object]) -> None:
        """Write through `put`, which writes a whole piece or raises."""
        self._put = put
        self.size = 0
        self.crc32 = 0
        self.block_crcs: list[int] = []

    def write(self, data: Buffer) -> int:
        """Append the bytes and return how many there were."""
        piece = memoryview(data).cast("B")
        self._put(piece)
        rest = piece
        while rest:
            in_block = rest[: BLOCK_BYTES - self.size % BLOCK_BYTES]
            rest = rest[len(in_block) :]
            self.size += len(in_block)
            self.crc32 = zlib_ng.crc32(in_block, self.crc32)
            if not self.size % BLOCK_BYTES:
                self.block_crcs.append(self.crc32)
        return len(piece)

    def file(self, name: str, rows: int) -> StoredFile:
        """Return the file's entry for a manifest. Call it after the last write."""
        return StoredFile(name=name, rows=rows, size=self.size, crc32=self.crc32)

    def tell(self) -> int:
        return self.size

    def flush(self) -> None:
        """Do nothing: there is no buffer."""

    def close(self) -> None:
        """Do nothing: `Storage.write` closes the file."""


class Storage(Protocol):
    """The files of one lake, shared by any number of workers and readers."""

    listing_s: float
    """The time in seconds that writers allow for a concurrent directory listing to finish.

    A listing that overlaps two changes may show the later change but miss the earlier change. This is 0 for a storage
    that lists names in sorted order, because the order in which a listing sees the files is then known.
    """

    def create_once(self, name: str, data: bytes) -> bool:
        """Create the file with this content unless the name exists; return whether this call has created it.

        If concurrent calls use the same name with different contents, exactly one call returns True. So include a
        unique ID in the content if the result matters. Readers never see partial content.
        """

    def replace(self, name: str, data: bytes | Path) -> None:
        """Overwrite a file atomically, with bytes or a local file. Only for files that no manifest names."""

    def write(self, name: str) -> AbstractContextManager[ChecksummedWriter]:
        """Open a file for writing under a name that was never used. It is complete when the block ends.

        Nothing remains of it when the block raises.
        """

    def read(self, name: str) -> bytes:
        """Return the content. Raises `FileNotFoundError`."""

    def read_newest(self, directory: str, pattern: re.Pattern[str]) -> dict[str, bytes]:
        """Read the last matching file, by name, of each subdirectory. Return the contents by file name.

        Raises `FileNotFoundError` if such a file is deleted meanwhile.
        """

    def source(self, file: StoredFile) -> str:
        """Return the local path of the file, or of a copy. A copy's path is valid while the returned object exists.

        Raises `FileNotFoundError`, or `DamagedFile` if these are not the bytes that were written: Arrow and Parquet do
        not notice every change.
        """

    def partial_source(self, file: BlockedFile) -> str | BlockReader:
        """Like `source`, but may return an open file that fetches only what is read, and raises its errors then."""

    def exists(self, name: str) -> bool:
        """Return whether the file exists."""

    def list(self, *directories: str) -> list[str]:
        """Return the sorted names of all files below the directories. A missing directory counts as empty."""

    def versions(self, directory: str) -> dict[str, str]:
        """Like `list`, with a text for each name that changes when another file gets that name."""

    def read_listed(self, versions: Mapping[str, str]) -> dict[str, bytes]:
        """Return the contents of files below one top-level directory, given their entries in `versions`."""

    def copy(self, sources: Mapping[str, str]) -> None:
        """Copy files. `sources` maps each new name to the file that it copies.

        Skips a copy if its source is missing, or if its new name exists: a name always has the same content.
        """

    def delete(self, *names: str) -> None:
        """Delete the files that exist."""


def validate_name(name: str) -> str:
    """Return the file name; raises ValueError if it points outside the lake or to a hidden file."""
    parts = name.split("/")
    if not all(parts) or any(part.startswith(".") for part in parts):
        raise ValueError(f"{name!r} is not a valid name in a lake")
    return name


def last_of_each_directory(names: Iterable[str]) -> list[str]:
    last = {name.rpartition("/")[0]: name for name in sorted(names)}
    return [*last.values()]


def damaged_file_fix(name: str) -> str:
    """Return what to do about a missing or damaged file of the lake."""
    if re.search(r"segments/p\d{5,}/", name):
        return "restore it from a backup of the lake, or record the loss and continue: evidence topics adopt"
    return DAMAGED_FILE_FIX


def check_content(file: StoredFile, size: int, crc32: int) -> None:
    """Raise `DamagedFile` unless the file still has the size and the CRC-32 that it was written with."""
    if (size, crc32) != (file.size, file.crc32):
        raise damaged_file_error(file)


def damaged_file_error(file: StoredFile) -> DamagedFile:
    return DamagedFile(f"{file.name} was changed after it was written; {damaged_file_fix(file.name)}")


def parallel_map[A, B](function: Callable[[A], B], items: Iterable[A], max_threads: int = _THREADS) -> list[B]:
    """Call the function for all items in a thread pool, and return the results in order."""
    arguments = [*items]
    if len(arguments) <= 1:
        return [*map(function, arguments)]
    with ThreadPoolExecutor(min(len(arguments), max_threads, _THREADS)) as pool:
        context = copy_context()  # it says whether reads are shared
        return [*pool.map(lambda argument: context.copy().run(function, argument), arguments)]


def summarize_store_error(error: Exception) -> str:
    """Reduce an error to one line: the store's error code and message, or else the client's message.

    Clients quote whole documents, and add colour codes.
    """
    text = _COLOUR.sub("", str(error)).partition("Debug source:")[0]
    match = _ERROR.search(text)
    return " ".join((": ".join(match.groups()) if match else text).split()).rstrip(".:")
