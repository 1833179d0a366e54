"""Reduces a flag's events to what `Requests` needs, for readers that keep events in memory.

Readouts have too many events for that, and find duplicates, flag evaluations and other models in passes over the lake.
"""

from dataclasses import dataclass, replace
from typing import Final, Self
from zlib import crc32

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Instant
from contracts.flags import ALLOWED_EARLINESS, Contract, Route
from contracts.wire.columns import EVENT, plain_schema
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from unit_metrics.kernel.arrays import NEVER, hash_rows, is_set, min_by_group
from unit_metrics.kernel.bills import BillRule, bill_names
from unit_metrics.kernel.call_outcomes import (
    MAX_DURATION,
    CallOutcomes,
    durations,
    outcome_preferences,
    read_outcome_columns,
)
from unit_metrics.kernel.calls import (
    ATTEMPT_COLUMNS,
    Attempts,
    CallMark,
    Codes,
    classify_model,
    encode_models,
    find_evaluations,
    mark_other_models,
    read_checksums,
    read_marks,
    read_request_keys,
    routes_with_model,
)
from unit_metrics.kernel.corrections import Versions, has_own_time, hash_subjects
from unit_metrics.kernel.duplicates import COPY_COLUMNS, Copies, hash_copies, rank_versions
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.event_rows import ANY_VARIATION, read_event_rows
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.requests import Requests

CALL_COLUMNS: Final = ATTEMPT_COLUMNS | COPY_COLUMNS | {"unit_id", "variation", "values", "contract_version"}


@dataclass
class CallEvents(Attempts, CallOutcomes):
    """Exposures and outcomes in one table, including duplicates and flag evaluations. Each kind has its own columns."""

    is_exposure: Booleans
    name: Codes
    """A hash of `event`."""
    copy: Integers
    version: Integers
    subject: Integers
    """These three columns are as in `Versions`."""
    model: npt.NDArray[np.object_]
    """The model that an exposure names, or None. Rows share their texts."""

    @classmethod
    def of(cls, contract: Contract, events: pa.Table, call_event: str | None = None) -> Self:
        """Return a row for each event with the `CALL_COLUMNS`. `call_event` replaces the flag's."""
        rows = read_event_rows(contract, events)
        named = NamedEvents(events)
        preferences = outcome_preferences(contract, call_event or contract.call_event)
        columns = read_outcome_columns(named, preferences, BillRule.of(contract.flag.bills))
        has_flag = is_set(events["variation"].is_valid())
        columns["preference"] *= (rows.variation != ANY_VARIATION) | ~has_flag
        is_exposure = named.kinds.where("exposure".__eq__)
        columns["request_key"] = np.where(is_exposure, read_request_keys(events), columns["request_key"])

        names = named.names.map_to_integers(lambda name: crc32((name or "").encode()), np.uint32)
        is_correctable = named.is_outcome & ~has_own_time(named.numbers)
        models = DictionaryColumn.encode(events["model_route"])
        return cls(
            **vars(rows),
            **columns,
            arrival=_arrival_times(events, rows.time),
            marks=_read_marks(contract, events),
            checksum=read_checksums(events),
            copy=hash_rows(rows.unit, hash_copies(events) + has_flag),
            is_exposure=is_exposure,
            model=np.array(models.values, object)[models.codes],
            name=names,
            subject=hash_subjects(events["event_id"], (rows.unit << 32 | names) + has_flag) * is_correctable,
            version=rank_versions(named.numbers(VERSION_MARKER)),
        )

    @classmethod
    def empty(cls, contract: Contract) -> Self:
        return cls.of(contract, EVENT.empty_table())

    @property
    def is_needed(self) -> Booleans:
        """Which rows are exposures or call outcomes of a variation in the flag file, or may be bills."""
        return np.where(self.is_exposure, np.not_equal(self.variation, ANY_VARIATION), self.preference > 0)

    def without_foreign_bills(self) -> Self:
        """Leave out the bills of requests that are not among these events."""
        is_own = is_set(pc.is_in(self.request_key, pa.array(self.request_key[self.is_exposure])))
        return self.at(~self.is_bill | is_own)

    def attempts(self, since: Instant = 0) -> tuple[Integers, Attempts]:
        """Return the rows and attempts from `since` on. Earlier exposures are used to recognise routes and models."""
        rows = np.flatnonzero(self.is_exposure & self.is_needed)
        time = self.time[rows]
        variation = self.variation[rows]
        marks = self.marks[rows]

        is_evaluation = find_evaluations(
            variation,
            self.name[rows],
            names_route=CallMark.NAMES_ROUTE.is_in(marks),
            fell_back=CallMark.FALLBACK_USED.is_in(marks),
            is_unanswered=CallMark.UNANSWERED.is_in(marks),
        )
        rows = self._without_duplicates(rows[~is_evaluation & (time >= since)])
        attempts = Attempts.select(self, rows)

        if CallMark.UNKNOWN_MODEL.is_in(attempts.marks).any():
            planned_at = np.where(CallMark.PLANNED_MODEL.is_in(marks), time, NEVER)
            planned_since = min_by_group(planned_at, variation, int(variation.max()) + 1)
            attempts.marks = mark_other_models(attempts.marks, attempts.time, planned_since[attempts.variation])
        return rows, attempts

    def requests(self, since: Instant = 0, *, needs_outcomes: bool = True) -> Requests:
        """Return the requests whose last attempt began at or after `since`.

        Without `needs_outcomes`, they may lack their faults, latency and cost, which saves most of the work.
        """
        read_since = self._first_step_time(since)
        attempt_rows, attempts = self.attempts(read_since)
        rows = np.empty(0, np.int64)
        outcomes = self._with_corrections() if self.version.any() else self
        if needs_outcomes or len(find_shared_keys(attempts)):
            rows = outcomes._find_outcomes(read_since)  # noqa: SLF001 - of the same class
        requests, _ = Requests.of(attempts, CallOutcomes.select(outcomes, rows))
        return replace(requests, last_attempt=attempt_rows[requests.last_attempt]).at(requests.start >= since)

    def _with_corrections(self) -> Self:
        versions = Versions(self.subject, self.version, self.copy, self.time, has_flag=~self.is_bill)
        corrected = versions.correct(NEVER)
        return replace(self, copy=corrected.copy, time=corrected.time).at(corrected.counts)

    def _find_outcomes(self, since: Instant) -> Integers:
        """Return one row for each outcome of the calls from a time on."""
        rows = np.flatnonzero(~self.is_exposure & self.is_needed & (self.time >= since))
        call_start = self.time[rows] - durations(self.latency[rows])
        return self._without_duplicates(rows[call_start >= since - ALLOWED_EARLINESS])

    def _first_step_time(self, since: Instant) -> Instant:
        """Return the earliest start of the requests whose ID occurs in an attempt at or after `since`."""
        continued = self.request_key[self.is_exposure & self.is_part_of_request & (self.time >= since)]
        if not len(continued):
            return since
        earlier = np.flatnonzero(self.is_exposure & self.has_request_id & (self.time < since))
        is_continued = is_set(pc.is_in(self.request_key[earlier], pa.array(continued)))
        return int(self.time[earlier[is_continued]].min(initial=since))

    def _without_duplicates(self, rows: Integers) -> Integers:
        copies = Copies(self.copy, self.version, self.time, self.checksum, self.arrival, has_flag=~self.is_bill)
        return rows[~copies.at(rows).find_duplicates()]


def select_bills(unit_events: pa.Table, call_event: str) -> pa.Table:
    """Return the rows of `unit_events` that may be bills, with nulls in the columns of events with a flag."""
    bills = unit_events.filter(DictionaryColumn.encode(unit_events["event"]).where(bill_names(call_event).__contains__))
    for field in plain_schema(EVENT):
        if field.name not in {*bills.column_names, "unit_id"}:
            bills = bills.append_column(field.name, pa.nulls(len(bills), field.type))
    return bills


def _arrival_times(events: pa.Table, time: Integers) -> Integers:
    """Return when each event was published. If that is unknown or over an hour late, return its event time."""
    if "record_time" not in events.column_names:
        return time
    delay = to_microseconds(pc.coalesce(events["record_time"], events["event_time"])) - time
    return time + np.where(delay <= MAX_DURATION, np.maximum(delay, 0), 0)


def _read_marks(contract: Contract, events: pa.Table) -> Codes:
    def classify(variation: str, version: str | None, model: str | None, settings: str | None) -> int:
        # Under another version of the flag file, another variation's model may have been the planned model.
        declared = routes_with_model(contract) if version == contract.version else []
        return classify_model(model, settings, [contract.variations.get(variation, Route())], declared)

    variation, version = (DictionaryColumn.encode(events[name]) for name in ("variation", "contract_version"))
    return read_marks(events, variation.zip_with(version, *encode_models(events)).map_to_integers(classify, np.uint8))
