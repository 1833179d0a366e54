"""Evicts files that are no longer in the lake from the cache of a long-running process."""

from collections.abc import Iterable

from sinks.committing.archives import file_list
from sinks.committing.lineage import manifest_name
from sinks.committing.manifest import Manifest
from sinks.storage import is_bucket, location_of, open_storage
from sinks.storage.file_cache import cache_of


def drop_unlisted(lake: str, manifests: Iterable[Manifest]) -> None:
    """Delete the local copies of files that these manifests do not list, such as those with forgotten units."""
    if not is_bucket(lake):
        return
    storage = open_storage(lake)
    listed = set[str]()
    for manifest in manifests:
        listed.add(manifest_name(manifest.partition, manifest.seq))
        listed.update(file.name for file in (*manifest.segments, *manifest.residue, *manifest.archives))
        listed.update(file_list(storage, manifest)["name"].to_pylist())
    cache_of(location_of(lake)).retain(listed)
