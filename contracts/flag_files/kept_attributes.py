"""Which attributes the lake's tables and the export keep, if flag files list their `attributes`."""

import json
from collections.abc import Collection, Iterable
from typing import Final

from contracts.events import TOOL_EVENT, UNASSIGNED_EVENT
from contracts.flags import ROUTE_DIMENSIONS, Contract
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE

_OWN_ATTRIBUTES: Final = {
    TOOL_EVENT: frozenset({"tool", "errorType"}),
    UNASSIGNED_EVENT: frozenset({*ROUTE_DIMENSIONS.values(), "settings", "errorType"}),
}
"""The texts that these outcomes can carry only as attributes. They describe no user."""


def is_kept_unlisted(named_fields: Collection[str], kind: str, event: str | None, name: str) -> bool:
    """Return whether no list drops an event's attribute: a metric's `where` names it, or it is a part of the format."""
    if kind == "exposure":
        return False
    own_attributes = _OWN_ATTRIBUTES.get(event or "", ())
    is_part_of_format = kind == "outcome" and name in own_attributes
    return name in named_fields or is_part_of_format


def kept_without_flag(contracts: Collection[Contract]) -> frozenset[str] | None:
    """Return the attributes of events without a flag: those that any of the flags keeps. None stands for all."""
    if not contracts or any(contract.attributes is None for contract in contracts):
        return None
    listed = (name for contract in contracts for name in (*(contract.attributes or ()), *contract.named_fields))
    return frozenset({*listed, UNASSIGNED_ATTRIBUTE})


def line_that_keeps(contract: Contract, names: Iterable[str]) -> str:
    """Return the line of a flag file's `experiment` that keeps these attributes too."""
    listed = dict.fromkeys([*(contract.attributes or ()), *names])
    return f"attributes: [{', '.join(name if name.isidentifier() else json.dumps(name) for name in listed)}]"
