"""Reads attempts from exposures: the request of each attempt, and whether it was answered or fell back."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntFlag
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.flags import ROUTE_COLUMNS, Contract, Route
from contracts.wire.route_settings import STEP_MODELS, step_models
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, equals_neighbour
from unit_metrics.kernel.arrays import hash_rows, hash_texts, is_set, order_by_unit
from unit_metrics.kernel.event_rows import EventRows

Codes = npt.NDArray[np.integer]
"""Numbers or hashes that stand for texts."""

NO_KEY: Final = 0
"""The request key of an exposure that names neither its request nor its trace."""

IS_REQUEST_ID: Final = 1
"""The bit of a request key that tells the hash of a `userRequestId` from the hash of a `traceId`."""

CACHE: Final = "cache"
"""The model that the clients report for a cache hit."""

PART_BITS: Final = 32
"""A split request's parts differ only in this many last bits of their key. Pairing with outcomes ignores these bits."""


class CallMark(IntFlag):
    """The bits of a call's column `marks`."""

    FAILED = 1
    CANCELLED = 2
    UNANSWERED = FAILED | CANCELLED
    FALLBACK_USED = 4
    """The service reports a fallback."""
    INCIDENT = UNANSWERED | FALLBACK_USED
    NAMES_ROUTE = 8

    # The results of `classify_model`.
    PLANNED_MODEL = 16
    OTHER_MODEL = 32
    UNKNOWN_MODEL = 64

    # Only readouts set these marks.
    EVALUATION = 128
    CACHE_HIT = 256
    DRIFTED = 512
    OFFLINE = 1024

    def is_in(self, marks: Codes) -> Booleans:
        """Return which calls have any of this mark's bits."""
        return marks & self.value > 0


@dataclass
class Attempts(EventRows):
    """Calls that ran or tried a route. `time` is their start."""

    arrival: Integers
    """When the event was published; `time` if that is unknown."""
    call_id: Integers
    """A hash that an attempt shares with the outcomes that name it; see `hash_call_ids`."""
    request_key: Integers
    """Only attempts with the same key can be one request; see `request_keys`."""
    marks: Codes
    checksum: Codes
    """Orders simultaneous attempts, so that no result depends on the order of the rows."""

    @staticmethod
    def of_exposures(rows: EventRows, exposures: pa.Table) -> Attempts:
        """Return an attempt for each exposure with the `ATTEMPT_COLUMNS`, given its time, unit and variation."""
        return Attempts(
            time=rows.time,
            unit=rows.unit,
            variation=rows.variation,
            arrival=rows.time,
            call_id=hash_texts(exposures["event_id"]),
            request_key=read_request_keys(exposures),
            marks=read_reported_marks(exposures),
            checksum=read_checksums(exposures),
        )

    def order_by(self, group: Integers, *precedence: Booleans) -> Integers:
        """Return the rows in order of group and time. Groups are numbers from 0.

        Simultaneous attempts come first if they have a `precedence`, and are otherwise in order of checksum.
        """
        order = order_by_unit(group, self.time)
        ties = np.flatnonzero(equals_neighbour(group[order], self.time[order]))
        tied = order[ties]
        keys = [group[tied], self.time[tied], *(~is_early[tied] for is_early in precedence), self.checksum[tied], tied]
        order[ties] = tied[np.lexsort(keys[::-1])]
        return order

    @property
    def has_request_id(self) -> Booleans:
        return self.request_key & IS_REQUEST_ID > 0

    @property
    def is_part_of_request(self) -> Booleans:
        """Which attempts name a request other than themselves. The clients give a run its own ID as `userRequestId`."""
        is_own_id: Booleans = self.request_key == self.call_id | IS_REQUEST_ID
        return self.has_request_id & ~is_own_id


_REPORTED_MARKS: Final = {
    "fallback_used": CallMark.FALLBACK_USED,
    "failed": CallMark.FAILED,
    "cancelled": CallMark.CANCELLED,
}
ATTEMPT_COLUMNS: Final = frozenset(
    {"event_id", "checksum", "user_request_id", "trace_id", *_REPORTED_MARKS, *ROUTE_COLUMNS}
)
"""The columns of exposures that `Attempts` are made from, besides their time, unit and variation."""


def request_keys(request_ids: Integers, traces: Integers) -> Integers:
    """Return each exposure's request key, given the hashes of its `userRequestId` and `traceId`; 0 if it has none."""
    return np.where(request_ids != NO_KEY, request_ids | IS_REQUEST_ID, traces & ~IS_REQUEST_ID)


def named_requests(request_ids: Integers) -> Integers:
    """Return the key of each outcome's request, given the hashes of `userRequestId`. A trace names no request."""
    return request_keys(request_ids, np.zeros_like(request_ids))


def keys_of_parts(keys: Integers, part: Integers) -> Integers:
    """Return new request keys that make each `part` of a request a separate request."""
    changed_bits = (1 << PART_BITS) - 1 - IS_REQUEST_ID
    return keys & ~changed_bits | hash_rows(keys, part) & changed_bits


def read_request_keys(events: pa.Table) -> Integers:
    """Return the request key of each event."""
    needs_traces = events["user_request_id"].null_count > 0
    traces = hash_texts(events["trace_id"]) if needs_traces else np.full(len(events), NO_KEY)
    return request_keys(hash_texts(events["user_request_id"]), traces)


def read_reported_marks(events: pa.Table) -> Codes:
    """Return the marks that need no flag file: how each call ended, and whether it fell back and names its route."""
    marks = np.zeros(len(events), np.uint8)
    for column, mark in _REPORTED_MARKS.items():
        marks[is_set(events[column])] |= mark.value
    for column in ROUTE_COLUMNS:
        marks[is_set(events[column].is_valid())] |= CallMark.NAMES_ROUTE.value
    return marks


def read_marks(events: pa.Table, model_marks: Codes) -> Codes:
    """Add the results of `classify_model` to the reported marks, except for failed, cancelled or fallback calls."""
    reported = read_reported_marks(events)
    return np.where(CallMark.INCIDENT.is_in(reported), reported, reported | model_marks)


def encode_models(events: pa.Table) -> tuple[DictionaryColumn, DictionaryColumn]:
    """Return the columns for `classify_model`. Settings that list no models become None, to save classifications."""
    model, settings = (DictionaryColumn.encode(events[name]) for name in ("model_route", "settings"))
    return model, settings.map_to_values(lambda text: text if text and STEP_MODELS in text else None)


def read_checksums(events: pa.Table | pa.RecordBatch) -> Codes:
    """Return the checksum of each event; 0 in the lake formats 1 and 2, which had none."""
    return np.asarray(events["checksum"].fill_null(0), np.int32)


def find_evaluations(
    variation: Codes, event: Codes, *, names_route: Booleans, fell_back: Booleans, is_unanswered: Booleans
) -> Booleans:
    """Return which exposures are flag evaluations: they name no route, while other exposures of their variation do.

    A flag evaluation cannot fail or use a fallback. So if an exposure without a route reports a failure or a fallback,
    all exposures with the same `event` name count as attempts.
    """
    is_evaluation = np.zeros(len(variation), bool)
    for code in np.unique(variation[~names_route]):
        is_variation = variation == code
        if (is_variation & names_route & ~fell_back).any():
            lacks_route = is_variation & ~names_route
            attempt_names = event[lacks_route & (fell_back | is_unanswered)]
            is_evaluation |= lacks_route & ~np.isin(event, attempt_names)
    return is_evaluation


def classify_model(
    model: str | None, settings: str | None, planned: Iterable[Route], declared: Iterable[Route]
) -> CallMark:
    """Return whether an answer came from its `planned` routes, from another `declared` route, or from neither.

    A cache hit gets no mark, because it does not show which model works.
    """
    if model is None or model == CACHE:
        return CallMark(0)
    unplanned = [name for name in (model, *step_models(settings)) if not is_model_of(planned, name)]
    if not unplanned:
        return CallMark.PLANNED_MODEL
    return CallMark.OTHER_MODEL if any(is_model_of(declared, name) for name in unplanned) else CallMark.UNKNOWN_MODEL


def mark_other_models(marks: Codes, time: Integers, planned_since: Integers) -> Codes:
    """Mark an unknown model as `OTHER_MODEL` if its variation's planned model has answered before.

    Until then, the unknown name may be an alias of the planned model, so it does not count as a fallback.
    """
    is_other = CallMark.UNKNOWN_MODEL.is_in(marks) & (time >= planned_since)
    return np.where(is_other, marks | CallMark.OTHER_MODEL.value, marks)


def has_route_drift(contract: Contract, variation: str, *reported: str | None) -> bool:
    """Return whether an exposure ran something other than the contract names for its variation."""
    route = contract.variations.get(variation)
    return route is not None and bool(route.drift(*reported))


def routes_with_model(contract: Contract) -> list[Route]:
    return [route for route in contract.variations.values() if route.model_pattern]


def is_model_of(routes: Iterable[Route], model: str) -> bool:
    return any(route.accepts_model(model) for route in routes)
