"""What the rollback rules of a flag file would have done in the past, with the code that workers run."""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import MINUTE
from contracts.flags import Contract
from contracts.times import format_time
from signals.detector import WATCHED, Detector, Stretch, Watch
from signals.segment_harm import SegmentHarm
from signals.store import SignalStore
from signals.windows import STEP, Floats, Sightings, together
from sinks.committing.lineage import read_lake
from sinks.formats.arrays import Integers
from sinks.query.snapshot import take_snapshot
from sinks.storage import open_storage
from sinks.views import connect, explained

Json = dict[str, Any]

_BATCH: Final = 1_000_000  # events that are in memory with all their columns
_POINTS: Final = 240  # of a curve


@dataclass(frozen=True, slots=True)
class History:
    """The events of a flag in a span of time."""

    since: int
    """When the first event happened, in µs."""
    until: int
    """The end of the last window: up to then the rules were judged, or events came."""
    events: int
    seen: Mapping[str, Sightings]
    """By the name of a rule: what it needs of the events."""

    def watches(self, detector: Detector[Any]) -> list[Watch]:
        """Return what a rule sees of the whole flag, or of each variation that had traffic."""
        found = [*detector.watch(self.seen[detector.name], Stretch(self.since, self.until))]
        return [each for each in found if np.any(each.numbers.get("units", 1))] or found


def latest_contract(lake: str | Path, flag_key: str) -> Contract:
    """Return the newest contract of a flag in the lake. Raises UnknownFlag, and LakeError if there is no lake."""
    storage = open_storage(str(lake))
    read_lake(storage)
    return take_snapshot(storage, flag_key).contracts[-1]


def read_history(lake: str | Path, detectors: Sequence[Detector[Any]], version: str, since: int, until: int) -> History:
    """Read the events that the rules of a flag need from `since` to `until`, in µs.

    `version` is that of the flag's latest contract in the lake.
    """
    columns = ", ".join(f'"{name}"' for name in WATCHED if name != "record_time")  # all have arrived by now
    parts: dict[str, list[Sightings]] = {detector.name: [] for detector in detectors}
    first, last, events = until, since, 0
    with closing(connect(lake, flag=detectors[0].contract.flag_key, flag_views=False)) as connection:
        found = connection.sql(
            f"SELECT {columns}, NULL::TIMESTAMPTZ AS record_time FROM all_events "  # noqa: S608 - our own columns
            "WHERE flag_key = ? AND event_time >= make_timestamptz(?) AND event_time < make_timestamptz(?)",
            params=[detectors[0].contract.flag_key, since, until],
        )
        try:
            for batch in found.to_arrow_reader(_BATCH):
                table = pa.table(batch)
                times = pc.min_max(table["event_time"].cast(pa.int64())).as_py()
                first, last, events = min(first, times["min"]), max(last, times["max"]), events + len(table)
                for detector in detectors:
                    parts[detector.name].append(detector.sightings(table))
        except duckdb.Error as error:
            raise explained(str(lake), error) from None
    seen = {name: together(part) for name, part in parts.items()}
    seen |= {each.name: each.units(str(lake), version) for each in detectors if isinstance(each, SegmentHarm)}
    judged = SignalStore(open_storage(str(lake))).judged() or 0  # silence continues after the last event
    return History(first, max(last + STEP, min(judged, until)), events, seen)


def backtest(detectors: Sequence[Detector[Any]], history: History) -> Json:
    """Return for each rule when it would have fired, how close it came, and which bound would have been quiet."""
    return {
        "flag_key": detectors[0].contract.flag_key,
        "file": detectors[0].contract.file,
        "from": format_time(history.since),
        "until": format_time(history.until),
        "events": history.events,
        "rules": [_rule(detector, history) for detector in detectors],
    }


def _rule(detector: Detector[Any], history: History) -> Json:
    scale, watches = detector.scale(), history.watches(detector)
    changes = detector.episodes(history.seen[detector.name], Stretch(history.since, history.until), {})
    signals = {signal.id: signal for signal in changes}  # as they were in the end
    units = max((int(np.max(each.numbers.get("units", scale.units))) for each in watches), default=0)
    worst = min if scale.worse == "below" else max
    curves: list[Json] = []
    for watch in watches:
        is_enough = watch.numbers.get("units", scale.units) >= scale.units
        points = _points(watch.until, np.where(is_enough, detector.measured(watch), np.nan), worst)
        curves.append({"variation": watch.variation, "segment": watch.segment, "points": points})
    reached = [
        (point["value"], curve["variation"])
        for curve in curves
        for point in curve["points"]
        if point["value"] is not None
    ]
    value, variation = worst(reached, key=lambda each: each[0], default=(None, None))
    return {
        "name": detector.name,
        "title": scale.title,
        "measure": scale.measure,
        "limit": scale.limit,
        "worse": scale.worse,
        "window_minutes": scale.window / MINUTE,
        "minimum_units": scale.units,
        "most_units": units,
        "reached": {"value": value, "variation": variation},
        "quiet": _quiet(detector, scale.bounds, history) if units >= scale.units else None,
        "fired": [
            signal.model_dump(mode="json", by_alias=True)
            for signal in sorted(signals.values(), key=lambda each: each.time)
        ],
        "curves": curves,
    }


def _points(until: Integers, values: Floats, worst: Callable[..., Any]) -> list[Json]:
    """Return the curve of the values in few enough points for a chart, each the worst of its stretch."""
    points = []
    for stretch in np.array_split(np.arange(len(values)), min(_POINTS, len(values))):
        known = stretch[~np.isnan(values[stretch])].tolist()
        place = worst(known, key=values.__getitem__, default=None)
        points.append(
            {
                "at": format_time(int(until[stretch[-1] if place is None else place])),
                "value": None if place is None else float(f"{values[place]:.4g}"),
            }
        )
    return points


def _quiet(detector: Detector[Any], bounds: Sequence[float], history: History) -> float | None:
    """Return the strictest of these bounds with which the rule would not have fired; that of silence in µs."""

    def is_quiet(bound: float) -> bool:
        return all(
            each.closeness.max() < 1 for each in history.watches(detector.with_rule(**{detector.bound_field: bound}))
        )

    place = bisect_left(bounds, True, key=is_quiet)  # noqa: FBT003
    return bounds[place] if place < len(bounds) else None
