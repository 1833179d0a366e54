"""The two reads of a destination that `Storage` lacks, because no lake needs them."""

# ruff: noqa: PLC0415 - buckets are an extra

import os
from contextlib import suppress
from pathlib import Path

from contracts.errors import StorageUnavailable
from sinks.storage import is_bucket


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
        raise StorageUnavailable(
            f"cannot list {place}: {error.strerror}; name a folder that this user may use"
        ) from error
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
