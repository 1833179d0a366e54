"""Bundles: one compressed copy of all small files of a top-level directory, such as `steps/`.

A year of weekly releases leaves about a thousand such files, and a bucket takes a request for each. A bundle is only a
cache. The listing says which files exist, and a copy counts only if the listing shows the version that was copied. So a
bundle may be outdated, damaged or missing.
"""

import zlib
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from sinks.folders import Folder
from sinks.storage.local import LocalStorage
from sinks.storage.protocol import Storage, parallel_map


class _Copy(NamedTuple):
    version: str
    content: bytes


def read_files(storage: Storage, versions: Mapping[str, str]) -> dict[str, bytes]:
    """Return the contents of files below one top-level directory, given their entries in `Storage.versions`."""
    bundle: Mapping[str, _Copy] = {}
    if len(versions) > 1:  # a bundle saves no request for a single file
        any_name = next(iter(versions))
        directory, _, _ = any_name.partition("/")
        bundle = _read_bundle(storage, _bundle_name(directory))

    copies = _current_copies(storage, versions, bundle)
    return {name: copy.content for name, copy in copies.items()}


def update_bundle(storage: Storage, directory: str) -> None:
    """Write the bundle of a top-level directory, unless it is up to date. Local files need no bundle."""
    if isinstance(storage, LocalStorage):
        return

    bundle = _read_bundle(storage, _bundle_name(directory))
    current = _current_copies(storage, storage.versions(directory), bundle)
    if current != bundle:
        storage.replace(_bundle_name(directory), zlib.compress(msgspec.msgpack.encode(current)))


def bundled_texts(storage: Storage, name: str) -> list[str]:
    """Return the texts of all copies in the bundle with this file name, even of outdated copies."""
    return [copy.content.decode(errors="replace") for copy in _read_bundle(storage, name).values()]


def _current_copies(storage: Storage, versions: Mapping[str, str], bundle: Mapping[str, _Copy]) -> dict[str, _Copy]:
    """Return a copy of each listed file, from the bundle or else from the file itself."""
    copies = {name: copy for name, copy in bundle.items() if copy.version == versions.get(name)}

    missing = [name for name in versions if name not in copies]
    for name, content in zip(missing, parallel_map(storage.read, missing), strict=True):
        copies[name] = _Copy(versions[name], content)
    return {name: copies[name] for name in versions}  # in the order of the listing


def _read_bundle(storage: Storage, name: str) -> dict[str, _Copy]:
    try:
        return msgspec.msgpack.decode(zlib.decompress(storage.read(name)), type=dict[str, _Copy])
    except FileNotFoundError, zlib.error, ValueError:
        return {}


def _bundle_name(directory: str) -> str:
    return f"{Folder.BUNDLES}/{directory}.msgpack.zlib"
