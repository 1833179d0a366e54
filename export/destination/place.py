"""A destination, and the reads of it that `Storage` lacks, because no lake needs them."""

# ruff: noqa: PLC0415 - buckets are an extra

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from contracts.errors import SettingsError, StorageUnavailable
from sinks.storage import Storage, is_bucket, location_of, open_location
from sinks.storage.paths import is_file


class ExportDestination:
    """A directory or bucket prefix outside of the lake."""

    def __init__(self, place: str, lake: str) -> None:
        """Validate the destination without writing to it. Raises SettingsError if it cannot be used."""
        if not place:
            raise SettingsError("--to is empty; name a directory, or a bucket such as s3://evidence/analytics")
        self.as_given = place.rstrip("/")
        self.place = _resolve_location(place)
        if f"{self.place}/".startswith(f"{_resolve_location(lake)}/"):
            raise SettingsError(f"--to {place} is inside the lake; name a location outside the lake")
        if not is_bucket(place) and is_file(self.place):
            raise SettingsError(f"--to {place} is a file; name a directory")
        try:
            self.storage: Storage = open_location(self.place)
        except SettingsError as error:
            # The storage's errors name the lake's setting, but this location comes from `--to`.
            raise SettingsError(str(error).replace("EVIDENCE_LAKE=", "--to ")) from None


class ListedFile(NamedTuple):
    """A file in a listing."""

    size: int
    version: str
    """Changes when another file gets its name."""


def list_files(place: str, folder: str) -> dict[str, ListedFile]:
    """Return the files below a folder of the place, by their names within that folder. Hidden files are left out."""
    return dict(_list(place, folder))


def has_files(place: str, name: str) -> bool:
    """Return whether `list_files` finds anything below a name, or a local file has that name."""
    is_local_file = not is_bucket(place) and os.path.isfile(f"{place}/{name}")  # noqa: PTH113 - raises nothing
    return is_local_file or any(_list(place, name))


def top_names(place: str) -> list[str]:
    """Return the sorted names of the files and folders directly in a directory or a prefix, which need not exist."""
    if is_bucket(place):
        from sinks.storage.bucket import client_of, translate_store_errors

        with translate_store_errors("list", place):
            listing = client_of(place).list_with_delimiter()
        paths = [*listing["common_prefixes"], *(entry["path"] for entry in listing["objects"])]
        return sorted(filter(None, paths))  # a console creates a folder as an object without a name
    try:
        with suppress(FileNotFoundError):
            return sorted(path.name for path in Path(place).iterdir())
    except OSError as error:
        raise _listing_error(place, error) from error
    return []


def read_tail(place: str, name: str, count: int) -> bytes:
    """Return the last bytes of a file; all of a smaller file. Raises OSError, or StorageUnavailable for a bucket."""
    if is_bucket(place):
        from sinks.storage.bucket import client_of, translate_store_errors

        store = client_of(place)
        with translate_store_errors("read", f"{place}/{name}"):
            size = store.head(name)["size"]  # Azure has no ranges that count from the end
            return bytes(store.get_range(name, start=max(size - count, 0), end=size)) if size else b""
    with Path(place, name).open("rb") as file:
        file.seek(max(os.fstat(file.fileno()).st_size - count, 0))
        return file.read()


def _resolve_location(place: str) -> str:
    """Return a bucket's normalized URL, or a directory's absolute path."""
    return location_of(place) if is_bucket(place) else str(Path(place).expanduser().resolve())


def _list(place: str, folder: str) -> Iterator[tuple[str, ListedFile]]:
    return _list_bucket(place, folder) if is_bucket(place) else _list_directory(f"{place}/{folder}", "")


def _list_bucket(place: str, folder: str) -> Iterator[tuple[str, ListedFile]]:
    from sinks.storage.bucket import client_of, translate_store_errors

    with translate_store_errors("list", f"{place}/{folder}"):
        for entry in (entry for page in client_of(place).list(f"{folder}/") for entry in page):
            # Consoles and mounts add an empty object for a folder, and the listing drops its final slash.
            is_folder = not entry["size"] and "." not in entry["path"].rpartition("/")[2]
            if not is_folder and "/." not in entry["path"]:
                version = f"{entry['e_tag']} {entry['last_modified']}"
                yield entry["path"].removeprefix(f"{folder}/"), ListedFile(entry["size"], version)


def _list_directory(directory: str, prefix: str) -> Iterator[tuple[str, ListedFile]]:
    try:
        with suppress(FileNotFoundError), os.scandir(directory) as entries:
            for entry in entries:
                if entry.name.startswith("."):
                    continue
                if entry.is_dir():
                    yield from _list_directory(entry.path, f"{prefix}{entry.name}/")
                    continue
                try:
                    status = entry.stat()
                except FileNotFoundError:  # another export has just removed it
                    continue
                yield prefix + entry.name, ListedFile(status.st_size, f"{status.st_ino} {status.st_mtime_ns}")
    except OSError as error:
        raise _listing_error(directory, error) from error


def _listing_error(directory: str, error: OSError) -> StorageUnavailable:
    return StorageUnavailable(f"cannot list {directory}: {error.strerror}; name a folder that this user may use")
