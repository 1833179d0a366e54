"""What the table `model_calls` knows of a call outcome, and the outcome itself does not say."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from contracts.durations import Instant
from contracts.wire.positions import Position

ListedFields = dict[str, Any]
"""An element of `evidence.calls`."""


class CallContext(NamedTuple):
    """The models and the bills of a call outcome. Models have the names of `model_calls.model`."""

    model: str | None
    """The model of an outcome without a list."""
    name_model: Callable[[ListedFields], str | None]
    """Returns the model of a listed call."""
    is_bill: bool = False
    """Whether the outcome comes from a second source, such as a gateway's log."""
    is_covered: bool = False
    """Whether another outcome stands for this call, so that filling in a cost would replace a bill, or add to it."""
    is_tied: bool = False
    """Whether only the equal cost shows that a bill repeats this outcome. With another cost, both would count."""
    shared_by: frozenset[str | None] = frozenset()
    """For a bill that has the only cost of several models' calls: these models."""


class StoredCalls(NamedTuple):
    """The call outcomes of some time."""

    contexts: Mapping[Position, CallContext]
    events: frozenset[str]
    """The names of these outcomes."""


ReadCalls = Callable[[Instant, Instant], StoredCalls]
"""Reads the call outcomes that are dated from one time until another."""
