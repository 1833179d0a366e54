"""Erases forgotten IDs from the files of a lake that no manifest names, as each folder's `unit_ids` says."""

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from sinks.committing.archives import table_files
from sinks.committing.commit import COMPACTION_MARKER
from sinks.committing.lineage import newest_manifests
from sinks.folders import Folder, UnitIds
from sinks.maintenance.mentions import MentionEraser, texts_in
from sinks.storage import Storage, parallel_map
from sinks.storage.bundles import bundled_texts

_FREE_TEXT: Final = frozenset({"set", "segment", "summary", "scoped", "why", "findings", "where", "metrics", "detail"})
"""The JSON fields that may quote a record or a person. An ID in any other field is reported, since code may read it."""

_FREE_TEXT_BY_FOLDER: Final[Mapping[str, frozenset[str]]] = {
    Folder.STEPS: frozenset({"why", "because", "detail"}),
    Folder.STEP_READOUTS: frozenset(
        {
            "value",
            "text",
            "detail",
            "results",
            "answers",
            "line",
            "notes",
            "problem",
            "summary",
            "subject",
            "scoped",
            "runs",
            "sql",
            "settings",
        }
    ),
}
"""The same for folders with fields of their own. A readout names segments, such as a customer, in `value`."""

_FIXED: Final = "it cannot be changed, since facts or release steps depend on it"
_MIRRORED: Final = (
    "a rule of the flag names it, so the responder would write it again; remove it in the flag service, and run this "
    "command again in a minute. If no responder follows the flag any more, delete the file"
)
_NOT_FREE_TEXT: Final = "it is in a field that cannot be changed; edit or delete the file"


def erase_in_histories(storage: Storage, mentions: MentionEraser, *, dry_run: bool) -> int:
    """Replace the IDs in histories such as signals, and delete the caches that have an ID. Count these files.

    Stored readouts are deleted too, whether they have an ID or not.
    """

    def erase_file(name: str) -> bool:
        text = _read_text(storage, name)
        erased = _erase_text(name, text, mentions)
        if erased != text and not dry_run:
            storage.replace(name, erased.encode())
        return erased != text

    erased_files = sum(parallel_map(erase_file, _files(storage, "erased")))  # first, since caches copy them
    caches = [name for name in _files(storage, "cached") if any(map(mentions.in_text, bundled_texts(storage, name)))]
    obsolete = [*caches, *_files(storage, "derived")]
    if obsolete and not dry_run:
        storage.delete(*obsolete)
    return len(caches) + erased_files


def unreachable_files(storage: Storage, mentions: MentionEraser) -> Iterator[str]:
    """Yield a warning for each file that may contain a forgotten ID, but from which the ID cannot be erased."""

    def in_file(name: str) -> set[str]:
        return mentions.in_text(_read_text(storage, name))

    def after_erasure(name: str) -> set[str]:  # a dry run has not erased anything
        erased = _erase_text(name, _read_text(storage, name), mentions)
        return set().union(*map(mentions.in_text, texts_in(_parse(erased))))

    yield from _report(storage, "fixed", in_file, _FIXED)
    yield from _report(storage, "mirrored", in_file, _MIRRORED)
    yield from _report(storage, "erased", after_erasure, _NOT_FREE_TEXT)

    listed = storage.list(Folder.TABLES)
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


def _report(storage: Storage, unit_ids: UnitIds, find_ids: Callable[[str], set[str]], why: str) -> Iterator[str]:
    names = _files(storage, unit_ids)
    for name, ids in zip(names, parallel_map(find_ids, names), strict=True):
        if ids:
            yield f"{name} contains {min(ids)}; {_FIXED if name.startswith(f'{Folder.STEPS}/') else why}"


def _files(storage: Storage, unit_ids: UnitIds) -> list[str]:
    return storage.list(*(folder for folder in Folder if folder.unit_ids == unit_ids))


def _read_text(storage: Storage, name: str) -> str:
    """Return the text of a file; empty if the file was deleted meanwhile."""
    try:
        return storage.read(name).decode(errors="replace")
    except FileNotFoundError:
        return ""


def _parse(text: str) -> object:
    """Return the JSON in a file, or else its text: the responder's journal has plain sentences."""
    try:
        return json.loads(text)
    except ValueError:
        return text


def _erase_text(name: str, text: str, mentions: MentionEraser) -> str:
    """Return a file's text with pseudonyms in its free text; the same text if it has nothing to replace."""
    content = _parse(text)
    if isinstance(content, str):
        return mentions.erase(text)

    folder, _, _ = name.partition("/")
    erased = _erase(content, mentions, _FREE_TEXT_BY_FOLDER.get(folder, _FREE_TEXT), is_free_text=False)
    return text if erased == content else json.dumps(erased)


def _erase(node: object, mentions: MentionEraser, fields: frozenset[str], *, is_free_text: bool) -> object:
    if isinstance(node, dict):
        return {
            key: _erase(value, mentions, fields, is_free_text=is_free_text or key in fields)
            for key, value in node.items()
        }
    if isinstance(node, list):
        return [_erase(element, mentions, fields, is_free_text=is_free_text) for element in node]
    return mentions.erase_value(node) if isinstance(node, str) and is_free_text else node
