"""Shows what a flag file's rollback rules would have done in the past, using the same code as workers."""

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic.alias_generators import to_camel

from contracts.durations import MINUTE
from contracts.flags import Contract
from contracts.times import format_time
from signals.evaluation.recent import MAX_EVENTS, sample_units
from signals.incidents import incidents_of, signals_by_id
from signals.route_histories import RouteHistories, read_histories, with_accepted_changes
from signals.rule_fit import UnitShortage, find_shortage
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import Detector, RuleSeries, TimeRange, columns_of_all
from signals.rules.episodes import find_signal_changes
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.route_traffic import RouteTraffic
from signals.signal import Signal
from signals.statistics.closures import Closures
from signals.statistics.usual import LONGEST_PATTERN, RECENT, RouteHistory
from signals.statistics.windows import STEP
from signals.store import SignalStore
from signals.unit_values.observations import EventArrays, Observations, concatenate
from signals.unit_values.warehouse import add_table_rows
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import read_lake_id
from sinks.formats.arrays import Integers
from sinks.query_streams import stream_batches
from sinks.snapshot import take_snapshot
from sinks.sql_text import literal, quote_identifier
from sinks.storage import open_storage
from unit_metrics.kernel.arrays import NEVER, Floats
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.failures import translate_query_error
from unit_metrics.views import connect, read_with_retries

Json = dict[str, Any]

_BATCH_ROWS: Final = 250_000  # events that are in memory with all their columns
# How often the rule is evaluated for each alternative margin. A few evaluations are enough, because each evaluation
# tests all cohorts whose values may still change.
_SEARCH_LOOKS: Final = 100
_MAX_CHART_POINTS: Final = 240

_SPAN_SQL: Final = "event_time >= make_timestamptz(?) AND event_time < make_timestamptz(?)"

_FLAG_EVENTS_SQL: Final = """
    SELECT {columns}, NULL::TIMESTAMPTZ AS record_time  -- all have arrived by now
    FROM (
        FROM events
        UNION ALL BY NAME FROM open_events
        UNION ALL BY NAME FROM unjoined
        WHERE (reason <> 'duplicate' OR "values"['evidence.version'] IS NOT NULL) AND kind IS NOT NULL
    )
    WHERE flag_key = {flag}
"""


@dataclass(frozen=True, slots=True)
class BacktestEvents:
    """The events of a flag in a span of time."""

    since: int
    """When the first event happened, in µs."""
    until: int
    """When the backtest ends: at the last event or at the workers' last evaluation of rules, whichever is later."""
    event_count: int
    observations: Mapping[str, EventArrays]
    """The observations that each detector needs, by its `key`."""
    known_until: Mapping[str, int]
    """For each rule that reads warehouse tables, the time up to which the tables are complete."""
    histories: RouteHistories = field(default_factory=dict)
    closures: Mapping[str, Closures] = field(default_factory=dict)
    """By rule. See `with_usual_past` for both."""

    def input_of(self, detector: Detector[Any]) -> tuple[EventArrays, TimeRange]:
        """Return the events of a rule. As in workers, a busy flag is compared with control on a sample of its units."""
        observations = self.observations[detector.key]
        one_in = 1
        if isinstance(detector, WorseByDetector):
            events_in_memory = len(observations) * min(detector.lookback / (self.until - self.since), 1)
            one_in = max(math.ceil(events_in_memory / MAX_EVENTS), 1)
            observations = sample_units(observations, one_in)
        known_until = self.known_until.get(detector.name, NEVER)
        return observations, TimeRange(
            self.since,
            self.until,
            one_in=one_in,
            known_until=known_until,
            histories=self.histories,
            closures=self.closures.get(detector.name, Closures()),
        )

    def series_of(self, detector: Detector[Any]) -> list[RuleSeries]:
        """Return a rule's series for the whole flag, or for each variation that had traffic."""
        all_series = [*detector.watch(*self.input_of(detector))]
        return [series for series in all_series if series.units.any()] or all_series


def latest_contract(lake: str | Path, flag_key: str) -> Contract:
    """Return the newest contract of a flag in the lake. Raises UnknownFlag, and LakeError if there is no lake."""
    storage = open_storage(str(lake))
    read_lake_id(storage)
    return take_snapshot(storage, flag_key).contracts[-1]


def read_history(
    lake: str | Path, detectors: Sequence[Detector[Any]], version: str, since: int, until: int
) -> BacktestEvents:
    """Read the events that the rules of a flag need from `since` to `until`, in µs.

    `version` is the version of the flag's latest contract in the lake.
    """
    flag_key = detectors[0].contract.flag_key
    storage = open_storage(str(lake))
    versions = {contract.version: contract for contract in stored_contracts(storage, (), flag_key)}
    current = versions.get(version, detectors[0].contract)
    detectors = [
        detector.without_other_tests(versions.values(), current)
        if isinstance(detector, ControlComparisonDetector)
        else detector
        for detector in detectors
    ]
    detectors = [*detectors, *(watcher for detector in detectors for watcher in watchers_of_exclusions(detector))]

    parts: dict[str, list[EventArrays]] = {detector.key: [detector.observe_nothing()] for detector in detectors}
    first = until
    last = since
    events = 0
    with closing(connect(lake, flag=flag_key, flag_views=False)) as connection:
        try:
            names = ", ".join(map(quote_identifier, columns_of_all(detectors) - {"record_time"}))
            for table in _read(
                connection, _FLAG_EVENTS_SQL.format(columns=names, flag=literal(flag_key)), since, until
            ):
                times = pc.min_max(table["event_time"].cast(pa.int64())).as_py()
                first = min(first, times["min"])
                last = max(last, times["max"])
                events = events + len(table)
                for detector in detectors:
                    parts[detector.key].append(detector.observe(table))
            readers = [detector for detector in detectors if detector.reads_tables]
            for table in _read(connection, "FROM unit_events", since, until) if readers else ():
                for detector in readers:
                    parts[detector.key].append(detector.observe(table))
        except duckdb.Error as error:
            raise translate_query_error(str(lake), error) from None

    observations = {detector.key: concatenate(parts.pop(detector.key)) for detector in detectors}
    known_until = {}
    for detector in detectors:
        if isinstance(detector, ControlComparisonDetector) and detector.reads_warehouse:
            observations[detector.name], known_until[detector.name] = add_table_rows(
                str(lake), detector.metric, observations[detector.name], until
            )
    # Include the time after the last event, so that a rule on missing telemetry can fire in it.
    evaluated = SignalStore(storage).evaluated_through() or 0
    return BacktestEvents(first, max(last + STEP, min(evaluated, until)), events, observations, known_until)


def with_usual_past(lake: str | Path, detectors: Sequence[Detector[Any]], events: BacktestEvents) -> BacktestEvents:
    """Add what was usual, as workers knew it from the weeks before: each variation's hours, and the flag's closures."""
    learners = [rule for rule in detectors if isinstance(rule, GrossHarmDetector | MissingTelemetryDetector)]
    if not learners:
        return events
    past = TimeRange(events.since - LONGEST_PATTERN - RECENT, events.since)
    before = read_history(lake, learners, learners[0].contract.version, past.since, past.until)

    closures = {
        detector.name: detector.extend_closures(Closures(), before.observations[detector.name], past)
        for detector in learners
        if isinstance(detector, MissingTelemetryDetector)
    }
    gross_harm = next((detector for detector in learners if isinstance(detector, GrossHarmDetector)), None)
    histories = _route_histories(lake, gross_harm, before, events) if gross_harm else {}
    return replace(events, histories=histories, closures=closures)


def _route_histories(
    lake: str | Path, detector: GrossHarmDetector, before: BacktestEvents, events: BacktestEvents
) -> RouteHistories:
    """Summarise the hours of each variation, with the restarts that the lake has."""
    contract = detector.contract
    calls: Observations = concatenate([part.observations[detector.name] for part in (before, events)])
    if not calls:
        return {}

    storage = open_storage(str(lake))
    signals = SignalStore(storage)
    signals.all(contract.flag_key)
    stored = with_accepted_changes(
        read_histories(storage, contract.flag_key), signals.accepted_changes(contract.flag_key)
    )

    traffic = RouteTraffic(calls, since=0)
    histories = {}
    for number, name in enumerate(sorted(contract.variations)):
        restarts = stored.get(name, RouteHistory()).restarts
        histories[name] = traffic.extend(RouteHistory(restarts=restarts), number, events.until)
    return histories


def read_events(lake: str | Path, signal: Signal, columns: Collection[str], span: TimeSpan, limit: int) -> pa.Table:
    """Read the events of a signal's variation in a span of time. Above `limit` events, read a sample of the units."""
    names = ", ".join(map(quote_identifier, {*columns} - {"record_time"}))
    of_flag = _FLAG_EVENTS_SQL.format(columns=names, flag=literal(signal.flag_key))
    query = f"FROM ({of_flag}) WHERE variation = {literal(signal.variation or '')} AND {_SPAN_SQL}"

    def read(connection: duckdb.DuckDBPyConnection) -> pa.Table:
        [(count,)] = connection.sql(f"SELECT count(*) FROM ({query})", params=[*span]).fetchall()  # noqa: S608 - quoted
        one_in = max(math.ceil(count / limit), 1)
        return connection.sql(f"{query} AND hash(unit_id) % {one_in} = 0", params=[*span]).to_arrow_table()

    with read_with_retries(lake, read, flag=signal.flag_key, flag_views=False) as events:
        return events


def _read(connection: duckdb.DuckDBPyConnection, query: str, since: int, until: int) -> Iterator[pa.Table]:
    """Yield the events of a span of time."""
    events = connection.sql(f"FROM ({query}) WHERE {_SPAN_SQL}", params=[since, until])
    return map(pa.table, stream_batches(events, _BATCH_ROWS))


def backtest(detectors: Sequence[Detector[Any]], history: BacktestEvents) -> Json:
    """Return what each rule would have done, and the incidents that their signals would have formed."""
    rules = [backtest_rule(detector, history) for detector in detectors]
    incidents = incidents_of(Signal.model_validate(signal) for rule in rules for signal in rule["fired"])
    signals = signals_by_id(incidents)
    for rule in rules:
        rule["fired"] = [signals[signal["id"]].model_dump(mode="json", by_alias=True) for signal in rule["fired"]]
    return {
        "flag_key": detectors[0].contract.flag_key,
        "file": detectors[0].contract.file,
        "from": format_time(history.since),
        "until": format_time(history.until),
        "events": history.event_count,
        "rules": rules,
        "incidents": [incident.to_json() for incident in incidents],
    }


def backtest_rule(detector: Detector[Any], history: BacktestEvents) -> Json:
    """Return when a rule would have fired, how close it came, and which threshold would not have fired."""
    scale = detector.scale()
    all_series = history.series_of(detector)
    has_fired = any(series.fires.any() for series in all_series)
    changes = find_signal_changes(detector, *history.input_of(detector), {}) if has_fired else ()
    signals = {signal.id: signal for signal in changes}  # keeps the final state of each signal
    for watcher in watchers_of_exclusions(detector):
        signals |= {signal.id: signal for signal in find_signal_changes(watcher, *history.input_of(watcher), {})}
    units = max((int(series.units.max()) for series in all_series), default=0)

    worst = min if scale.worse == "below" else max
    curves = []
    measurements = []
    for series in all_series:
        if series.detector != detector:  # a comparison with a route's own past has another scale
            continue
        points = _downsample(series.until, series.curve, worst)
        curves.append({"variation": series.variation, "segment": series.segment, "points": points})
        measurements += [(point["value"], series.variation) for point in points if point["value"] is not None]
    value, variation = worst(measurements, key=lambda point: point[0], default=(None, None))

    quiet_bound, quiet_settings = (
        _suggest(detector, history, has_fired=has_fired) if units >= scale.units else (None, {})
    )
    fired = sorted(signals.values(), key=lambda signal: signal.time)
    period = TimeSpan(history.since, history.until)
    shortage = None if fired else find_shortage(detector, history.observations[detector.key], period)
    if shortage and shortage.most >= shortage.needed:  # it could have fired, if only in a burst
        shortage = None
    return {
        "name": detector.name,
        "title": scale.title,
        "measure": scale.measure,
        "limit": scale.limit,
        "worse": scale.worse,
        "window_minutes": scale.window / MINUTE,
        "minimum_units": shortage.needed if shortage else scale.units,
        "most_units": shortage.most if shortage else units,
        "shortage": _describe_shortage(shortage) if shortage else None,
        "reached": {"value": value, "variation": variation},
        "quiet": quiet_bound,
        "quiet_settings": [{"name": name, "value": value} for name, value in quiet_settings.items()],
        "fired": [signal.model_dump(mode="json", by_alias=True) for signal in fired],
        "curves": curves,
        "interval_minutes": None,
    }


def with_timeline(rule: Json, detector: Detector[Any], history: BacktestEvents) -> Json:
    """Return a rule's backtest, with curves that show what happened in each minute instead of its sliding window.

    In a window of 15 minutes, a total outage of 90 seconds is 10%. After the rollback, that rises towards 100%, because
    the healthy minutes leave the window first. A chart of more than four hours has intervals of several minutes.
    """
    all_series = [series for series in history.series_of(detector) if series.detector == detector]
    minutes = max(math.ceil((history.until - history.since) / MINUTE / _MAX_CHART_POINTS), 1)
    interval = minutes * MINUTE
    edges = np.arange(history.since // interval, history.until // interval + 2) * interval

    curves = []
    for series in all_series:
        if series.by_interval is None:
            return rule
        values = zip(edges[1:].tolist(), series.by_interval(edges).tolist(), strict=True)
        points = [_point(until, value) for until, value in values]
        curves.append({"variation": series.variation, "segment": series.segment, "points": points})
    return rule | {"curves": curves, "interval_minutes": minutes}


def _describe_shortage(shortage: UnitShortage) -> Json:
    settings = [{"name": name, "value": value} for name, value in shortage.advice.settings.items()]
    return {"variation": shortage.variation, "text": f"it {shortage}", "settings": settings}


def _downsample(until: Integers, values: Floats, worst: Callable[..., Any]) -> list[Json]:
    """Downsample a curve for a chart. Each point is the worst value of a group of consecutive values."""
    points = []
    for rows in np.array_split(np.arange(len(values)), min(_MAX_CHART_POINTS, len(values))):
        finite_rows = rows[np.isfinite(values[rows])].tolist()
        row = worst(finite_rows, key=values.__getitem__, default=rows[-1])
        points.append(_point(int(until[row]), values[row]))
    return points


def _point(until: int, value: float) -> Json:
    return {"at": format_time(until), "value": float(f"{value:.4g}") if math.isfinite(value) else None}


def _suggest(
    detector: Detector[Any], history: BacktestEvents, *, has_fired: bool
) -> tuple[float | None, dict[str, float | None]]:
    """Return the strictest quiet value of a rule's main threshold, and of each setting if the rule has several.

    A rule that has fired gets only the settings that must change, such as `latencyFactor` for a slow candidate.
    """
    parts = detector.split_by_threshold()
    if len(parts) == 1:
        return _find_quiet_bound(detector, history, has_fired=has_fired), {}

    settings = {}
    for part in parts:
        if any(series.fires.any() if has_fired else series.units.any() for series in history.series_of(part)):
            settings[to_camel(part.bound_field)] = _find_quiet_bound(part, history, has_fired=has_fired)
    needs_several = has_fired and len(settings) > 1
    return None if needs_several else settings.get(to_camel(detector.bound_field)), settings


def _find_quiet_bound(detector: Detector[Any], history: BacktestEvents, *, has_fired: bool) -> float | None:
    """Return the strictest threshold at which the rule would not have fired. Durations are in µs."""
    bounds = detector.scale().bounds
    observations, time_range = history.input_of(detector)
    search_range = time_range._replace(max_looks=_SEARCH_LOOKS)

    def is_quiet(bound: float) -> bool:
        if bound == detector.bound:
            return not has_fired
        variant = detector.with_rule(**{detector.bound_field: bound})
        return not any(series.fires.any() for series in variant.watch(observations, search_range))

    index = bisect_left(bounds, True, key=is_quiet)  # noqa: FBT003
    if index == len(bounds):
        return None

    # A rule that never has enough units is quiet too, but guards nothing.
    all_series = detector.with_rule(**{detector.bound_field: bounds[index]}).watch(observations, search_range)
    most_units = max((series.units.max(initial=0) for series in all_series), default=0)
    return bounds[index] if most_units >= detector.scale().units else None
