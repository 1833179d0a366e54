"""Reads what change data capture says about a row besides its values: its table, and its omitted columns. Pure."""

from base64 import b64encode
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Final

from contracts.wire.markers import INSERTED_MARKER, TABLE_MARKER
from operations.source_files.fields import EventEntry, paths_of
from operations.source_files.record_paths import Fields, make_finder

_PLACEHOLDER: Final = "__debezium_unavailable_value"
_PLACEHOLDER_FORMS: Final = (
    _PLACEHOLDER,
    _PLACEHOLDER.encode(),
    b64encode(_PLACEHOLDER.encode()).decode(),
    [_PLACEHOLDER],
    [*_PLACEHOLDER.encode()],
    {_PLACEHOLDER: _PLACEHOLDER},
    f'{{"{_PLACEHOLDER}":"{_PLACEHOLDER}"}}',
)
"""The placeholder as it appears in columns of type text, bytes, array and hstore."""

_SOURCE_FIELDS: Final = ("name", "db", "schema", "table", "collection")
_FLATTENED_FIELDS: Final = ("__db", "__schema", "__table", "__source_db", "__source_schema", "__source_table")
_KEY_FIELDS: Final = ("__dbz__physicalTableIdentifier", "database", "table")
_HASH_BYTES: Final = 6  # event values are stored as floats, which hold 48 bits exactly


class PlaceholderCheck:
    """Detects the placeholder that Debezium writes for a large column that an update left unchanged."""

    def __init__(self, paths: Sequence[str]) -> None:
        self.paths = " or ".join(paths)
        self._finders = [
            [make_finder([prefix]) for prefix in accumulate(path.split("."), "{}.{}".format)] for path in paths
        ]

    def is_omitted(self, record: Fields) -> bool:
        """Return whether the record has Debezium's placeholder instead of the field's value.

        The field's alternative paths are tried in order. The placeholder may also replace an object that contains the
        field.
        """
        for *parents, find in self._finders:
            if (value := find(record)) is not None:
                return value in _PLACEHOLDER_FORMS
            if any(find_parent(record) in _PLACEHOLDER_FORMS for find_parent in parents):
                return True
        return False


class TableIdentity:
    """Identifies the database table of a change record, consistently for all changes of a row."""

    def __init__(self, entry: EventEntry) -> None:
        # A tombstone has only a topic and a key. So if tombstones delete rows, the table of every change must be
        # identified from its topic and key alone.
        self._has_id_in_key = any(path.startswith("$key") for path in paths_of(entry.fields["eventId"]))
        self._needs_tombstones = self._has_id_in_key and not (entry.changes and entry.changes.deleted_when)

    def markers(self, record: Fields, topic: str) -> dict[str, int]:
        """Return the relay markers for a change record: its table's hash, and whether it is a row's first version.

        The result is empty if the table is unknown.
        """
        change = _without_schema(record)
        names = [str(name) for name in self._names(change, _without_schema(record.get("$key")), topic) if name]
        if not names:
            return {}
        digest = blake2b(ascii(names).encode(), digest_size=_HASH_BYTES).digest()
        markers = {TABLE_MARKER: int.from_bytes(digest)}
        if str(change.get("op") or change.get("__op") or change.get("type")).lower() in {"c", "r", "insert"}:
            markers[INSERTED_MARKER] = True
        return markers

    def _names(self, change: Fields, key: Fields, topic: str) -> list[object]:
        source = change.get("source")
        if "op" in change and isinstance(source, Mapping) and not self._needs_tombstones:  # Debezium
            server, *table = map(source.get, _SOURCE_FIELDS)
            return [server or topic, *table]
        if self._has_id_in_key:
            return [topic, *map(key.get, _KEY_FIELDS)]
        if "database" in change and "data" in change:  # Maxwell and Canal
            return [topic, change["database"], change.get("table")]
        return [topic, *map(change.get, _FLATTENED_FIELDS)]


def _without_schema(value: object) -> Fields:
    if not isinstance(value, Mapping):
        return {}
    payload = value.get("payload")
    return payload if isinstance(payload, Mapping) and ("schema" in value or "op" in payload) else value
