"""What a manifest records about the rows of a table file, so that readers can skip the file without opening it."""

from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from contracts.wire.markers import OWN_TIME_MARKERS, VERSION_MARKER
from sinks.formats.arrays import map_lookup
from sinks.formats.flag_tags import join_tags


def flags_with_versions(rows: pa.Table) -> set[str | None]:
    """Return the flags of the outcomes that may be corrections. The relay's changes of database rows are none."""
    if "values" not in rows.column_names:
        return set()
    has_version = map_lookup(rows["values"], VERSION_MARKER).is_valid()
    if not has_version.true_count:
        return set()

    for marker in OWN_TIME_MARKERS:
        has_version = pc.and_(has_version, map_lookup(rows["values"], marker).is_null())
    if "flag_key" not in rows.column_names:
        return {None} if has_version.true_count else set()
    return set(rows["flag_key"].filter(has_version).unique().to_pylist())


@dataclass(slots=True)
class FileIndex:
    """Collects the flags of the rows of one file, or their event times if the table has no flags."""

    _flag_keys: set[str | None] = field(default_factory=set)
    _flags_with_versions: set[str | None] = field(default_factory=set)
    _event_times: list[int] = field(default_factory=list)

    def add(self, rows: pa.Table) -> None:
        """Include rows that are written to the file."""
        self._flags_with_versions |= flags_with_versions(rows)
        if "flag_key" in rows.column_names:
            self._flag_keys.update(rows["flag_key"].unique().to_pylist())
        elif len(rows):
            self._flag_keys.add(None)
            self._event_times += [extreme.value for extreme in pc.min_max(rows["event_time"]).values()]

    def fields(self) -> dict[str, object]:
        """Return the fields of the file's `FileRef`."""
        return {
            "flag_tags": join_tags(self._flag_keys),
            "version_tags": join_tags(self._flags_with_versions) or None,
            "min_event_time": min(self._event_times, default=None),
            "max_event_time": max(self._event_times, default=None),
        }
