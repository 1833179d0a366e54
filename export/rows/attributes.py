"""Which attributes the exported rows have. The lake has all attributes of open, unjoined and flagless events.

A row keeps an attribute if its own version of the flag file does, and also the newest version of that experiment. So a
list that is added later removes the other attributes from all of the experiment's rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from contracts.flag_files.kept_attributes import is_kept_unlisted, kept_without_flag
from contracts.flags import Contract
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from sinks.formats.arrays import DictionaryColumn, list_offsets, map_entries

Names = frozenset[str] | None
"""None stands for all names."""


@dataclass(frozen=True)
class AttributeFilter:
    """The attribute lists of all versions of the flag files, which are given oldest first."""

    contracts: Sequence[Contract]

    @cached_property
    def without_flag(self) -> Names:
        """The attributes of events without a flag: those that any flag keeps now."""
        newest = {contract.flag_key: contract for contract in self.contracts}.values()
        return kept_without_flag(newest)

    @cached_property
    def narrowed(self) -> Mapping[str, Names]:
        """The attributes of the versions that kept more than their experiment does now."""
        return {each.version: kept for each in self.contracts if (kept := self._listed[each.version]) != _names(each)}

    def apply(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return events or facts without the attributes that are not kept."""
        names, texts, row = map_entries(rows["attributes"])
        if not len(row):
            return rows
        versions = DictionaryColumn.encode(rows["contract_version"]).take(row)
        is_kept = versions.zip_with(DictionaryColumn.encode(names)).where(self._is_listed)
        if "kind" in rows.column_names:
            kinds, events = (DictionaryColumn.encode(rows[column]).take(row) for column in ("kind", "event"))
            is_kept |= versions.zip_with(kinds, events, DictionaryColumn.encode(names)).where(self._is_kept_unlisted)
        if is_kept.all():
            return rows

        mask = pa.array(is_kept)
        kept = pa.MapArray.from_arrays(list_offsets(row[is_kept], len(rows)), names.filter(mask), texts.filter(mask))
        return rows.set_column(rows.column_names.index("attributes"), "attributes", kept)

    def _is_listed(self, version: str | None, name: str) -> bool:
        listed = self.without_flag if version is None else self._listed.get(version)
        return listed is None or name in listed or name == UNASSIGNED_ATTRIBUTE

    def _is_kept_unlisted(self, version: str | None, kind: str, event: str | None, name: str) -> bool:
        return is_kept_unlisted(self._named.get(version, ()), kind, event, name)

    @cached_property
    def _listed(self) -> Mapping[str, Names]:
        newest = {(each.flag_key, each.experiment_key): each for each in self.contracts}
        return {
            each.version: _intersect(_names(each), _names(newest[each.flag_key, each.experiment_key]))
            for each in self.contracts
        }

    @cached_property
    def _named(self) -> Mapping[str | None, frozenset[str]]:
        return {contract.version: contract.named_fields for contract in self.contracts}


def _names(contract: Contract) -> Names:
    return None if contract.attributes is None else frozenset(contract.attributes)


def _intersect(left: Names, right: Names) -> Names:
    if left is None or right is None:
        return right if left is None else left
    return left & right
