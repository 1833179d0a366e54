"""The event of a request that no flag has assigned. It stands for an exposure and its call outcome."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from evidence_client import events
from evidence_client.assignments import Assignment, AssignmentList, Route
from evidence_client.bills import Bill
from evidence_client.calls import CallState
from evidence_client.heartbeats import route_attributes

EVENT: Final = "ai_unassigned_request"
FEEDBACK_MARK: Final = "evidence.unassigned"
"""The attribute of such a request's outcomes and guardrails, by which they count for none of the user's flags."""
ANONYMOUS_UNIT_PREFIX: Final = "request:"
"""A request without a user has this prefix and its own ID as its unit ID."""


class _NoFlag(tuple[None]):
    __slots__ = ()

    def __repr__(self) -> str:
        return "NO_FLAG"


NO_FLAG: Final[AssignmentList] = _NoFlag()
"""The default in place of a run's assignment. Unlike None, it says that no flag was asked."""


class Caller(NamedTuple):
    """What a run says of its request besides an assignment, after validation."""

    unit_id: str | None
    attributes: Mapping[str, str]

    def unit_of(self, call: CallState, request_id: str | None) -> str:
        """Return the unit ID of a request without an assignment. Its retries and its feedback get the same ID."""
        return self.unit_id or ANONYMOUS_UNIT_PREFIX + (request_id or call.trace_id or call.ids.event_id)

    def add_attributes(self, assignment: Assignment) -> Assignment:
        """Return an assignment with the run's attributes. Its own attributes take precedence."""
        if not isinstance(assignment, Assignment):
            return assignment
        own = assignment.attributes if isinstance(assignment.attributes, Mapping) else {}
        return replace(assignment, attributes={**self.attributes, **own})


def request_fields(caller: Caller, route: Route, call: CallState, bill: Bill) -> events.Body:
    """Return the fields that have the route and the ending, which an exposure has otherwise."""
    if route.model_route in (None, events.NOT_USED) and bill.calls:  # only the failed call or the helper names a model
        steps = [listed for listed in bill.calls if not listed["helper"]] or bill.calls
        route = replace(route, model_route=steps[-1]["model"])
    attributes = {**caller.attributes, **route_attributes(route, call.settings(route))}

    endings = {"failed": call.failed, "cancelled": call.cancelled, "fallbackUsed": call.fell_back}
    if endings["failed"] and call.error_type:
        attributes["errorType"] = call.error_type
    return {"attributes": attributes, **{name: True for name, applies in endings.items() if applies}}
