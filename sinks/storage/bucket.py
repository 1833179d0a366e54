"""The storage in a bucket: S3, Google Cloud Storage, Azure Blob Storage and compatible stores, with obstore.

Workers share it without locks, since a store accepts only one of several conditional puts with the same name. If the
answer to a request is lost, obstore sends the request again. So every request here can be repeated safely.
"""

import errno
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import AzureStore, from_url

from contracts.errors import SettingsError, StorageUnavailable
from sinks.extras import install_hint
from sinks.folders import Folder
from sinks.storage.blocks import BlockReader, block_label
from sinks.storage.bundles import read_files
from sinks.storage.file_cache import cache_of, hold
from sinks.storage.protocol import (
    BLOCK_BYTES,
    BlockedFile,
    ChecksummedWriter,
    StoredFile,
    check_content,
    last_of_each_directory,
    parallel_map,
    summarize_store_error,
    validate_name,
)
from sinks.storage.shared_reads import current_scope, stop_sharing

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore, RetryConfig, S3CredentialProvider

_CLIENT: Final[ClientConfig] = {"allow_http": True, "connect_timeout": "5s", "timeout": "30s"}
"""HTTP is allowed for endpoints that the user configures. The vendors' default endpoints all use HTTPS."""

_RETRIES: Final[RetryConfig] = {
    "max_retries": 8,
    "retry_timeout": timedelta(seconds=60),
    "backoff": {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=5), "base": 3},
}
"""Retries take about 7 s if a store refuses requests, and 90 s at most. The worker then retries the checkpoint."""

_METADATA_HOSTS: Final = ("169.254.", "metadata.google.internal")
"""A client that has no other credentials asks these hosts for the credentials of its machine's role."""

_CONDITIONAL_WRITES_FIX: Final = "use S3, Google Cloud Storage, Azure, R2 or a current MinIO"

_MAX_PUT_ATTEMPTS: Final = 10
"""A conditional put is retried if the store refuses it although the object does not exist."""

_PIECE_BYTES: Final = 1 << 20
"""The chunk size of downloads. It is small, so that many parallel downloads take little memory."""

_PART_BYTES: Final = 16 << 20
"""Larger files are sent in parts of this size, each within the timeout of a request."""

_FOUND: Final = b"+"
_MISSING: Final = b"-"
"""The first byte of a cached answer."""


class _Listed(NamedTuple):
    """A file in a listing."""

    e_tag: str | None
    last_modified: str

    @property
    def version(self) -> str:
        return f"{self.e_tag} {self.last_modified}"


class BucketStorage:
    """A prefix of a bucket that all workers share.

    Files that this process wrote or read stay in a cache on the local disk, so that few are downloaded twice.
    Listings and small files are cached only within `sharing_reads`.
    """

    listing_s = 0.0

    def __init__(self, url: str) -> None:
        """Read and write nothing yet. Raises SettingsError if the URL or its settings are wrong."""
        self.url = url.rstrip("/")
        self._store = client_of(self.url)
        self._cache = cache_of(self.url)
        self._small_files = cache_of(f"{self.url} small files")  # no manifest lists them, so `retain` would drop them
        self._conditional_writes_verified = False

    def create_once(self, name: str, data: bytes) -> bool:
        """See `Storage.create_once`. A retried request recognizes the object that it created by its content."""
        with translate_store_errors("write", f"{self.url}/{name}"):
            for _ in range(_MAX_PUT_ATTEMPTS):
                try:
                    created = self._store.put(validate_name(name), data, mode="create")
                except AlreadyExistsError:
                    self._conditional_writes_verified = True
                    # S3 also refuses a put that races with another request, so the object may not exist.
                    with suppress(FileNotFoundError):
                        return self._download(name) == data
                    continue
                if not self._conditional_writes_verified:
                    self._verify_conditional_writes(name, data)
                self._cache.add_piece(name, str(created["e_tag"]), data)  # for `read_newest`
                return True
        raise StorageUnavailable(f"cannot write {self.url}/{name}: other requests for it conflict; try again")

    def replace(self, name: str, data: bytes | Path) -> None:
        with translate_store_errors("write", f"{self.url}/{name}"):
            self._store.put(validate_name(name), data, chunk_size=_PART_BYTES)

    @contextmanager
    def write(self, name: str) -> Iterator[ChecksummedWriter]:
        """See `Storage.write`; the file is sent when it is complete."""
        with self._cache.adding(validate_name(name)) as file:
            yield ChecksummedWriter(file.write)
            file.flush()
            with translate_store_errors("write", f"{self.url}/{name}"):
                self._store.put(name, Path(file.name), chunk_size=_PART_BYTES)
        if name.startswith(f"{Folder.SEGMENTS}/"):  # workers read these through `partial_source`
            self._cache.divide(name, BLOCK_BYTES, block_label)

    def read(self, name: str) -> bytes:
        """See `Storage.read`. Within `sharing_reads`, a listed file is downloaded once per version, others once."""
        scope = current_scope()
        if scope.reads is None:
            return self._download(name)
        version = scope.versions.get(f"{self.url}/{name}")
        return self._read_version(name, version) if version else self._read_once(name, scope.reads.id)

    def read_newest(self, directory: str, pattern: re.Pattern[str]) -> dict[str, bytes]:
        """See `Storage.read_newest`; a file is downloaded only if the listing shows an unknown ETag."""
        versions = {name: file.e_tag for name, file in self._listing(directory).items()}

        def read(name: str) -> bytes:
            version = versions[name]
            content = self._cache.piece(name, version) if version else None
            if content is None:
                content = self._download_listed(name)
                self._cache.add_piece(name, str(version), content)
            return content

        names = last_of_each_directory(filter(pattern.fullmatch, versions))
        return dict(zip(names, parallel_map(read, names), strict=True))

    def source(self, file: StoredFile) -> str:
        """See `Storage.source`: the path of a local copy."""
        path = self._cache.path(file.name)
        if path is not None:
            return path
        with translate_store_errors("read", f"{self.url}/{file.name}"):
            pieces = self._store.get(validate_name(file.name)).stream(min_chunk_size=_PIECE_BYTES)
        with self._cache.adding(file.name) as copy:
            sink = ChecksummedWriter(copy.write)
            with translate_store_errors("read", f"{self.url}/{file.name}"):
                for piece in pieces:
                    sink.write(piece)
            check_content(file, sink.size, sink.crc32)
            copy.flush()
            return hold(copy.name, file.name)

    def partial_source(self, file: BlockedFile) -> str | BlockReader:
        """See `Storage.partial_source`. A large file without checksums of its blocks is copied whole."""
        if whole := self._cache.path(file.name):  # a readout reads its last hour in both ways
            return whole
        if len(file.block_crcs) < file.size // BLOCK_BYTES:
            return self.source(file)

        def download(start: int, end: int) -> bytes:
            with translate_store_errors("read", f"{self.url}/{file.name}"):
                return bytes(self._store.get_range(validate_name(file.name), start=start, end=end))

        return BlockReader(file, self._cache, download)

    def exists(self, name: str) -> bool:
        with translate_store_errors("read", f"{self.url}/{name}"), suppress(FileNotFoundError):
            self._store.head(validate_name(name))
            return True
        return False

    def list(self, *directories: str) -> list[str]:
        return sorted(name for listing in parallel_map(self._listing, directories) for name in listing)

    def versions(self, directory: str) -> dict[str, str]:
        return {name: file.version for name, file in self._listing(directory).items()}

    def read_listed(self, versions: Mapping[str, str]) -> dict[str, bytes]:
        """See `Storage.read_listed`. Within `sharing_reads`, a bundle is downloaded only if the cache lacks files."""
        if current_scope().reads is None:
            return read_files(self, versions)

        cached = {name: self._cached_version(name, version) for name, version in versions.items()}
        contents = {name: content for name, content in cached.items() if content is not None}
        missing = {name: version for name, version in versions.items() if name not in contents}
        for name, content in read_files(self, missing).items():
            self._keep_version(name, versions[name], content)
            contents[name] = content
        return {name: contents[name] for name in versions}

    def copy(self, sources: Mapping[str, str]) -> None:
        def copy(name: str) -> None:
            source = validate_name(sources[name])
            with translate_store_errors("copy", f"{self.url}/{name}"):
                try:
                    self._copy(source, validate_name(name))
                except BaseError, FileNotFoundError:
                    if self.exists(source):  # SeaweedFS reports a missing source as a bad request
                        raise

        parallel_map(copy, sources)

    def delete(self, *names: str) -> None:
        if not names:
            return
        with translate_store_errors("delete", f"{self.url}/{names[0]}"):
            try:
                self._store.delete([validate_name(name) for name in names])
            except FileNotFoundError:  # some stores abort a bulk delete at the first missing object
                for name in names:
                    with suppress(FileNotFoundError):
                        self._store.delete(name)
        self._cache.evict(*names)

    def _listing(self, directory: str) -> dict[str, _Listed]:
        """Return the files below a directory. Within `sharing_reads`, the first listing of the refresh is reused."""
        scope = current_scope()
        reads = scope.reads
        if reads is None:
            return self._request_listing(directory)

        if shared := self._cache.piece(f"{directory}/", reads.id):
            listing = msgspec.json.decode(shared, type=dict[str, _Listed])
        else:
            listing = self._request_listing(directory)
            self._cache.add_piece(f"{directory}/", reads.id, msgspec.json.encode(listing))
        scope.versions.update((f"{self.url}/{name}", file.version) for name, file in listing.items() if file.e_tag)
        return listing

    def _request_listing(self, directory: str) -> dict[str, _Listed]:
        with translate_store_errors("list", f"{self.url}/{directory}"):
            entries = (entry for page in self._store.list(f"{validate_name(directory)}/") for entry in page)
            return {entry["path"]: _Listed(entry["e_tag"], str(entry["last_modified"])) for entry in entries}

    def _read_version(self, name: str, version: str) -> bytes:
        """Return a listed file, from the cache if possible."""
        content = self._cached_version(name, version)
        if content is None:
            content = self._download_listed(name)
            self._keep_version(name, version, content)
        return content

    def _cached_version(self, name: str, version: str) -> bytes | None:
        cached_version, _, content = (self._small_files.piece(name, "") or b"").partition(b"\n")
        return content if cached_version == version.encode() else None

    def _keep_version(self, name: str, version: str, content: bytes) -> None:
        """Add a file to the cache, which has one copy per name, with the version in its first line."""
        self._small_files.add_piece(name, "", f"{version}\n".encode() + content)

    def _read_once(self, name: str, refresh_id: str) -> bytes:
        """Return a file as a refresh has first read it. The refresh also remembers that a file is missing."""
        answer = self._cache.piece(name, refresh_id)
        if answer is None:
            answer = _MISSING
            with suppress(FileNotFoundError):
                answer = _FOUND + self._download(name)
            self._cache.add_piece(name, refresh_id, answer)
        if answer == _MISSING:
            raise _not_found(f"{self.url}/{name}")
        return answer.removeprefix(_FOUND)

    def _download_listed(self, name: str) -> bytes:
        try:
            return self._download(name)
        except FileNotFoundError:
            stop_sharing()  # the listing is outdated
            raise

    def _download(self, name: str) -> bytes:
        with translate_store_errors("read", f"{self.url}/{name}"):
            return bytes(self._store.get(validate_name(name)).bytes())

    def _copy(self, source: str, name: str) -> None:
        """Copy an object with a server-side copy. On Azure, upload it again instead.

        Azure copies asynchronously. It shows an empty object until the copy is done, and the copy fails if the source
        is deleted meanwhile.
        """
        if isinstance(self._store, AzureStore):
            path = self._cache.path(source)
            content = Path(path) if path else self._store.get(source).bytes()
            self._store.put(name, content, chunk_size=_PART_BYTES)
        else:
            self._store.copy(source, name)

    def _verify_conditional_writes(self, name: str, data: bytes) -> None:
        """Raise SettingsError if the store accepts a second conditional put of the same object."""
        with suppress(AlreadyExistsError):
            self._store.put(name, data, mode="create")
            raise SettingsError(
                f"EVIDENCE_LAKE={self.url}: this store ignores conditional writes (If-None-Match), which prevent "
                f"conflicting commits; {_CONDITIONAL_WRITES_FIX}"
            )
        self._conditional_writes_verified = True


@contextmanager
def translate_store_errors(verb: str, url: str) -> Iterator[None]:
    """Turn errors of the store into `StorageUnavailable`, except for an object that does not exist."""
    try:
        yield
    except FileNotFoundError as error:
        if verb == "write":
            fix = "create the bucket, or correct the access key"
            raise StorageUnavailable(f"cannot write {url}: {summarize_store_error(error)}; {fix}") from None
        raise _not_found(url) from None
    except BaseError as error:
        cause = summarize_store_error(error)
        fix = "check the address, the credentials and their permissions"
        if any(host in cause for host in _METADATA_HOSTS):
            cause = "there are no credentials"
            fix = "set the store's credentials, or give this machine a role"
        if verb == "write" and re.search("Not ?Implemented", cause):
            cause = "this store rejects conditional writes (If-None-Match)"
            fix = _CONDITIONAL_WRITES_FIX
        raise StorageUnavailable(f"cannot {verb} {url}: {cause}; {fix}") from error


def _not_found(url: str) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), url)


def client_of(url: str) -> ObjectStore:
    """Return obstore's client for the bucket and prefix; credentials come from where the vendor's tools look.

    Raises SettingsError if the URL or another setting is wrong.
    """
    return _client(url, frozenset(os.environ.items()))


@lru_cache(maxsize=16)  # a client keeps its connections and its temporary credentials
def _client(url: str, _environment: object) -> ObjectStore:
    if re.search(r"[?#*[]", url):  # these characters would start a query string, a fragment or a glob
        raise SettingsError(f"EVIDENCE_LAKE={url}: must not contain ?, #, * or [; write s3://bucket/prefix")
    endpoint = os.environ.get("AWS_ENDPOINT_URL")
    if endpoint and not re.fullmatch(r"https?://[^/\s]\S*", endpoint):  # obstore would panic
        raise SettingsError(f"AWS_ENDPOINT_URL={endpoint}: not a URL; write https://host, or http://host without TLS")
    options: dict[str, Any] = {"client_options": _CLIENT, "retry_config": _RETRIES}
    if url.startswith("s3://") and (profile := os.environ.get("AWS_PROFILE")):
        options["credential_provider"] = _profile_credentials(profile)
    try:
        return from_url(url, **options)
    except (BaseError, ValueError) as error:
        cause = summarize_store_error(error)
        fix = "write a directory, or s3://bucket/prefix, gs://… or az://…"
        if "Account must be specified" in cause:
            fix = "set AZURE_STORAGE_ACCOUNT_NAME"
        raise SettingsError(f"EVIDENCE_LAKE={url}: {cause}; {fix}") from None


def _profile_credentials(name: str) -> S3CredentialProvider:
    """Return a provider for the credentials of an AWS profile."""
    try:
        from sinks.storage.aws_profile import ProfileCredentials  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise SettingsError(
            f"AWS_PROFILE={name}: support for profiles is not installed; {install_hint('aws')}"
        ) from None
    return ProfileCredentials(name)
