"""Erases forgotten IDs from the files of a lake that no manifest names: replay history, signals and the like."""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from sinks.committing.archives import table_files
from sinks.committing.commit import COMPACTION_MARKER
from sinks.committing.lineage import newest_manifests
from sinks.maintenance.mentions import MentionEraser
from sinks.storage import Storage, parallel_map

_FREE_TEXT: Final = frozenset({"set", "segment", "summary", "scoped", "why", "findings", "where", "metrics"})
"""The fields of replays, signals and imports that may quote a record or a person."""

_IMMUTABLE_FILES: Final = {
    "contracts": ("stored flag file", "facts"),
    "plans": ("stored flag file", "release steps"),
    "steps": ("release step", "later steps"),
    "step-readouts": ("readout of a release step", "past decisions"),
}
"""By directory: what its files are called, and what depends on them. They may name included or excluded users."""


def erase_in_histories(storage: Storage, mentions: MentionEraser, *, dry_run: bool) -> int:
    """Replace the IDs in signals and the history of replays and imports; return the number of files that had one."""

    def erase_file(name: str) -> bool:
        with suppress(FileNotFoundError, ValueError):  # empty marker files are not JSON, and are skipped
            content = json.loads(storage.read(name))
            erased = _erase(content, mentions, is_free_text=False)
            if erased != content and not dry_run:
                storage.replace(name, json.dumps(erased).encode())
            return bool(erased != content)
        return False

    return sum(parallel_map(erase_file, storage.list("replays", "signals", "imports")))


def unreachable_files(storage: Storage, mentions: MentionEraser) -> Iterator[str]:
    """Yield a warning for each file that may contain a forgotten ID, but from which the ID cannot be erased."""
    for directory, (title, dependents) in _IMMUTABLE_FILES.items():
        for name in storage.list(directory):
            if ids := mentions.in_text(storage.read(name).decode(errors="replace")):
                yield f"the {title} {name} contains {min(ids)}; it cannot be changed, since {dependents} depend on it"

    listed = storage.list("tables")
    manifests = newest_manifests(storage)
    referenced = {file.name for manifest in manifests for file in table_files(storage, manifest)}
    referenced.update(*(manifest.replaced for manifest in manifests))
    for name in listed:
        if (
            name not in referenced
            and "/_delta_log/" not in name
            and COMPACTION_MARKER not in name
            and storage.exists(name)
        ):
            yield f"{name} was not searched, since no manifest names it; delete it"


def _erase(node: object, mentions: MentionEraser, *, is_free_text: bool) -> object:
    if isinstance(node, dict):
        return {
            key: _erase(value, mentions, is_free_text=is_free_text or key in _FREE_TEXT) for key, value in node.items()
        }
    if isinstance(node, list):
        return [_erase(element, mentions, is_free_text=is_free_text) for element in node]
    return mentions.erase_value(node) if isinstance(node, str) and is_free_text else node
