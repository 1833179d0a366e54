"""Follows the topics of exposures and outcomes, without a consumer group."""

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Sequence
from copy import copy
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa
from pydantic import ValidationError

from contracts.durations import HOUR, Duration, Instant
from contracts.errors import KafkaError
from contracts.events import HEARTBEAT_UNIT_PREFIX, UNNAMED, Outcome
from contracts.flags import ROUTE_COLUMNS, ROUTE_DIMENSIONS, Contract, ContractBook
from contracts.records import Record
from contracts.times import record_time
from contracts.wire.forms import as_text
from contracts.wire.surrogates import replace_half_pairs
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import extract_names
from readout.decide.release.excess import MAX_UNITS, UnitExposure
from responder.traffic.rollbacks import ReportedRoute, VariationTraffic
from runtime.kafka.topic_reader import TopicReader, TopicTail
from runtime.settings import Settings
from sinks.formats.arrays import DictionaryColumn
from unit_metrics.kernel.eligibility import find_excluded

log = logging.getLogger(__name__)

_LOOK_BACK: Final = 2_000  # past records to read per partition, to estimate the usual rate of exposures
_MAX_TIMES: Final = 20  # the number of recent exposure times that are kept per variation
_COLUMNS: Final = [
    "flag_key",
    "variation",
    "unit_id",
    "attributes",
    "failed",
    "cancelled",
    "fallback_used",
    *ROUTE_COLUMNS,
]
_MAX_REQUEST: Final = HOUR  # an event time that is older than this suggests a wrong time zone, not a long request

_MODEL_SILENCE: Final = 30_000_000
"""How long a variation's own model must be silent before other models count. An agent may call several models."""


class SeenExposure(NamedTuple):
    """A record of the topic of exposures."""

    flag: str | None
    variation: str | None
    published_at: Instant
    duration: Duration = 0
    was_answered: bool = False
    route: ReportedRoute | None = None
    event_time: Instant = 0
    unit_id: str | None = None
    attributes: Sequence[tuple[str, str]] = ()
    is_excluded: bool = False
    has_failed: bool = False
    other_model: str | None = None
    is_rejected: bool = False
    arrived_at: Instant = 0

    @property
    def began_at(self) -> Instant:
        """When the request began. A backlog or a replay of old events says nothing about who gets a variation now."""
        return min(self.arrived_at, self.event_time)


class RecentExposures:
    """Tracks each variation's latest exposures. Refused records count too, since their users also got the variation."""

    def __init__(self, reader: TopicReader, settings: Settings) -> None:
        self._settings = settings
        self._topic = settings.exposures_topic
        self._tail = TopicTail(reader, self._topic, _LOOK_BACK)
        self._decoder = BatchDecoder(ContractBook(), settings.max_value_bytes, settings.max_future)
        self._units = defaultdict[str | None, OrderedDict[str, UnitExposure]](OrderedDict)
        self._traffic: dict[str | None, dict[str | None, VariationTraffic]] = defaultdict(dict)
        self._own_model_at: dict[tuple[str | None, str | None], Instant] = {}  # by flag and variation
        self._is_following = False

    def update(self, book: ContractBook, now: Instant, *, may_skip: bool = False) -> list[SeenExposure]:
        """Read to the end of the topic, and return the new exposures; with `may_skip`, only its newest records.

        New records are timed by our clock, since a producer's clock may be wrong.
        """
        if book != self._decoder.book:
            self._decoder = BatchDecoder(book, self._settings.max_value_bytes, self._settings.max_future)
        exposures = []
        for _, records in self._tail.read(may_skip=may_skip):
            for exposure in self._decode(records, now):
                # The first call reads past records, for which only their own timestamps are known.
                arrived_at = now if self._is_following else min(exposure.published_at, now)
                exposures.append(exposure._replace(arrived_at=arrived_at))
                self._add(exposures[-1])
        self._is_following = True
        return exposures

    def of(self, flag_key: str, experiment_key: str | None) -> dict[str | None, VariationTraffic]:
        """Return a copy of the traffic of a flag, by variation."""
        # Refused exposures of an unknown flag may be listed under their experiment key.
        by_experiment = self._traffic[experiment_key] if experiment_key else {}
        by_variation = by_experiment | self._traffic[flag_key]
        return {name: copy(traffic) for name, traffic in by_variation.items()}

    def units_of(self, flag_key: str) -> list[UnitExposure]:
        """Return the last exposure of each of a flag's latest units."""
        units = []
        for unit in self._units[flag_key].values():
            own_model_at = self._own_model_at.get((flag_key, unit.variation), 0)
            if unit.other_model and unit.began_at < own_model_at + _MODEL_SILENCE:
                units.append(unit._replace(other_model=None))
            else:
                units.append(unit)
        return units

    def _add(self, exposure: SeenExposure) -> None:
        """Update the traffic of the exposure's variation: its latest arrivals, its last request and its last answer."""
        arrived_at = exposure.arrived_at
        traffic = self._traffic[exposure.flag].setdefault(exposure.variation, VariationTraffic())
        traffic.arrivals = sorted([*traffic.arrivals, arrived_at])[-_MAX_TIMES:]
        traffic.last_began_at = max(traffic.last_began_at, arrived_at - exposure.duration)
        if exposure.was_answered:
            traffic.last_answered_at = max(traffic.last_answered_at, arrived_at)
            traffic.last_route = exposure.route or traffic.last_route
        if exposure.route and exposure.route.model and not exposure.other_model:
            key = exposure.flag, exposure.variation
            self._own_model_at[key] = max(arrived_at, self._own_model_at.get(key, 0))

        # A rejected exposure of a known variation may have a wrong unit or attributes, so it counts towards no share.
        contract = self._decoder.book.flags.get(exposure.flag or "")
        is_doubtful = exposure.is_rejected and (contract is None or exposure.variation in contract.variations)
        if exposure.unit_id and exposure.variation and not is_doubtful:
            units = self._units[exposure.flag]
            units[exposure.unit_id] = UnitExposure(
                exposure.began_at,
                exposure.variation,
                exposure.attributes,
                exposure.is_excluded,
                exposure.has_failed,
                exposure.other_model,
            )
            units.move_to_end(exposure.unit_id)
            if len(units) > MAX_UNITS:
                units.popitem(last=False)

    def _decode(self, records: Sequence[Record], now: Instant) -> Iterator[SeenExposure]:
        """Yield an exposure for each record: first the valid events, then what can be read from refused records."""
        decoded = self._decoder.decode("exposure", self._topic, records, now)
        events = decoded.events
        book = self._decoder.book
        flags = DictionaryColumn.encode(events["flag_key"])
        is_excluded = find_excluded(DictionaryColumn(flags.codes, [book.flags[key] for key in flags.values]), events)
        rows = events.select(_COLUMNS).append_column("is_excluded", pa.array(is_excluded))
        times = (events[name].cast(pa.int64()).to_pylist() for name in ("event_time", "record_time"))
        for row, began_at, published_at in zip(rows.to_pylist(), *times, strict=True):
            duration = published_at - began_at  # both are usually from the producer's clock, so its skew cancels out
            is_plausible = 0 < duration < _MAX_REQUEST
            reported_route = ReportedRoute(*(row[name] for name in ROUTE_COLUMNS))
            was_answered = not (row["failed"] or row["cancelled"])
            shows_route = was_answered and not row["fallback_used"] and reported_route.model != UNNAMED
            route = reported_route if shows_route else None
            model = route.model if route else None
            declared = book.flags[row["flag_key"]].variations.get(row["variation"])
            yield SeenExposure(
                row["flag_key"],
                row["variation"],
                published_at,
                duration if is_plausible else 0,
                was_answered=was_answered,
                route=route,
                event_time=began_at,
                unit_id=row["unit_id"],
                attributes=row["attributes"] or (),
                is_excluded=row["is_excluded"],
                has_failed=bool(row["failed"]),
                other_model=model if model and declared and not declared.accepts_model(model) else None,
            )

        for refusal in decoded.refused:
            yield _refused_exposure(refusal.record, book)


class RecentHeartbeats:
    """Tracks heartbeats. A service sends them to report the route that answers requests without an assignment."""

    def __init__(self, reader: TopicReader, topic: str) -> None:
        self._tail = TopicTail(reader, topic, look_back=0)
        self._seen_at: dict[bytes, dict[ReportedRoute, Instant]] = defaultdict(dict)  # by the record's key
        self._has_warned = False
        self._is_paused = False

    def pause(self) -> None:
        """Let the next update begin at the end of the topic."""
        self._is_paused = True

    def update(self, now: Instant) -> None:
        """Read to the end of the topic. Exposures can verify a rollback too, so an error is only logged."""
        prefix = HEARTBEAT_UNIT_PREFIX.encode()
        try:
            for _, records in self._tail.read(may_skip=self._is_paused):
                for record in records:
                    if record.key and record.key.startswith(prefix) and (route := _heartbeat_route(record)):
                        self._seen_at[record.key][route] = now
            self._is_paused = False
        except KafkaError as error:
            if not self._has_warned:
                log.warning("cannot read heartbeats, so a disabled flag may stay unverified: %s", error)
            self._has_warned = True

    def of(self, flag_key: str, experiment_key: str | None) -> dict[ReportedRoute, int]:
        """Return when each route last had a heartbeat for a flag."""
        seen_at: dict[ReportedRoute, Instant] = {}
        for name in filter(None, (experiment_key, flag_key)):
            seen_at |= self._seen_at[f"{HEARTBEAT_UNIT_PREFIX}{name}".encode()]
        return seen_at


def _refused_exposure(record: Record, book: ContractBook) -> SeenExposure:
    """Return what can be read of a refused exposure, such as that of a variation which the flag file lacks."""
    names = extract_names(record, book)
    contract = book.find(flag_key=names.flag, experiment_key=names.flag)  # the name may be either key
    flag_key = contract.flag_key if contract else names.flag
    exposure = SeenExposure(flag_key, names.variation, record_time(record.timestamp), is_rejected=True)
    try:
        fields = msgspec.json.decode(replace_half_pairs(record.value or b""), type=dict)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return exposure

    exposure = exposure._replace(was_answered=not (fields.get("failed") or fields.get("cancelled")))
    return exposure._replace(
        event_time=names.event_time or exposure.published_at,
        unit_id=names.unit,
        is_excluded=contract is not None
        and (names.unit in contract.excluded_units or _names_exclusion(fields, contract)),
    )


def _names_exclusion(fields: dict[str, Any], contract: Contract) -> bool:
    """Return whether an unvalidated exposure has a segment or an attribute that the flag file excludes."""
    segments = fields.get("segments")
    if isinstance(segments, list) and any(name in segments for name in contract.excluded_segments):
        return True

    attributes = fields.get("attributes")
    if not isinstance(attributes, dict):
        return False
    return any(as_text(attributes.get(excluded.attribute)) == excluded.value for excluded in contract.excluded_values)


def _heartbeat_route(record: Record) -> ReportedRoute | None:
    """Return the route in a heartbeat's attributes; None if the record is malformed."""
    try:
        attributes = Outcome.model_validate_json(record.value or b"").attributes or {}
        msgspec.json.decode(attributes.get("settings", "{}"), type=dict[str, str])  # only validates
    except ValidationError, msgspec.DecodeError:
        return None
    return ReportedRoute(*(attributes.get(name) for name in (*ROUTE_DIMENSIONS.values(), "settings")))
