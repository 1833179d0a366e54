"""Finds the attributes that a flag file's list drops, so that workers and the doctor can name them."""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.events import HEARTBEAT_EVENT
from contracts.flag_files.kept_attributes import is_kept_unlisted, kept_without_flag, line_that_keeps
from contracts.flags import ContractBook
from contracts.text.one_line import safe_text
from contracts.wire.columns import Kind
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from sinks.formats.arrays import DictionaryColumn, map_entries

log = logging.getLogger(__name__)

_MAX_LOGGED: Final = 100  # names may be IDs


class DroppedAttribute(NamedTuple):
    """An attribute that the tables omit."""

    flag_key: str
    """Empty for events without a flag."""
    name: str


def find_dropped(book: ContractBook, kind: Kind, events: pa.RecordBatch) -> set[DroppedAttribute]:
    """Return the attributes of some decoded events that no list keeps."""
    if not len(events) or all(contract.attributes is None for contract in book):
        return set()
    names, _, row = map_entries(events["attributes"])
    flags, event_names = (DictionaryColumn.encode(events[column]).take(row) for column in ("flag_key", "event"))
    entries = flags.zip_with(event_names, DictionaryColumn.encode(names))

    without_flag = kept_without_flag(book.flags.values())

    def is_kept(flag_key: str | None, event: str, name: str) -> bool:
        if name == UNASSIGNED_ATTRIBUTE or (kind, event) == ("outcome", HEARTBEAT_EVENT):
            return True  # only the responder reads heartbeats
        contract = book.flags.get(flag_key or "")
        listed, named = (contract.attributes, contract.named_fields) if contract else (without_flag, frozenset())
        return listed is None or name in listed or is_kept_unlisted(named, kind, event, name)

    sent = (entries.values[code] for code in np.unique(entries.codes).tolist())
    return {DroppedAttribute(flag or "", name) for flag, event, name in sent if not is_kept(flag, event, name)}


def describe_dropped(book: ContractBook, flag_key: str, names: Sequence[str]) -> str:
    """Name the dropped attributes of one flag, or of none, and the line that keeps them."""
    contract = book.flags[flag_key or min(book.flags)]
    events = f"events of {flag_key}" if flag_key else "events without a flag"
    fix = f"write `{line_that_keeps(contract, names)}` in the experiment of {contract.flag_key}"
    kept = "it" if len(names) == 1 else "them"
    return safe_text(f"the tables omit {', '.join(names)} from the attributes of {events}; to keep {kept}, {fix}")


class DroppedAttributeLog:
    """Logs each dropped attribute once. Only for events without a flag, which have no list, that is a warning."""

    def __init__(self) -> None:
        self._logged: set[DroppedAttribute] = set()

    def observe(self, book: ContractBook, kind: Kind, *batches: pa.RecordBatch) -> None:
        if len(self._logged) >= _MAX_LOGGED:
            return
        dropped = set[DroppedAttribute]().union(*(find_dropped(book, kind, events) for events in batches))
        for flag_key, name in sorted(dropped - self._logged)[: _MAX_LOGGED - len(self._logged)]:
            self._logged.add(DroppedAttribute(flag_key, name))
            log.log(logging.INFO if flag_key else logging.WARNING, "%s", describe_dropped(book, flag_key, [name]))
