"""The week: its flags, who gets which variation when, the harm that is planted, and the events of all this."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from benchmarks.open_events import event_table
from contracts.columns import EVENT, plain_schema
from contracts.durations import HOUR, MINUTE

Numbers = npt.NDArray[np.float64]

START: Final = 1_780_272_000_000_000
"""Monday, midnight, in µs."""


Effect = Literal["fallbacks", "failures", "latency", "cost", "enterprise", "exposures", "outcomes", "report"]

_SCHEMA: Final = pa.schema([field.with_nullable(nullable=True) for field in plain_schema(EVENT)])
_FILE: Final = """\
flag:
  key: {key}
  type: json
  owner: ai
  variations: {{control: {{modelRoute: a}}, candidate: {{modelRoute: b}}, fallback: {{modelRoute: a}}}}
  assignment: {{unit: conversation_id}}
  rollback: {{defaultVariation: fallback}}
experiment:
  key: {key}_test
  states: [{{state: {state}, from: 2026-06-01T00:00:00Z}}]
  allocation: {{control: 0.5, candidate: 0.5}}
  attributes: [plan]
  metrics:
    resolved: {{event: done, field: resolved, kind: proportion, aggregate: last, window: 24h, goal: increase}}
    latency: {{event: done, field: latency, kind: quantile, quantile: 0.95, aggregate: max, window: 1h, goal: decrease}}
    cost: {{event: done, field: cost, kind: mean, aggregate: sum, window: 24h, goal: decrease}}
  primaryMetric: resolved
  rollbackWhen:
    unsafe: {{guardrails: [unsafe_answer], confirmed: true}}
    silence: {{for: 10m}}
    fallbacks: {{above: {fallbacks}, window: 15m, minimumUnits: 200}}
    failures: {{failed: true, above: 0.02, window: 15m, minimumUnits: 200}}
    slow: {{metric: latency, above: 4000, window: 15m, minimumUnits: 200}}
    dear: {{metric: cost, above: 0.06, window: 15m, minimumUnits: 200}}
    cheap: {{metric: cost, below: 0.025, window: 15m, minimumUnits: 200}}
    segment: {{attribute: plan, segments: [enterprise], metric: resolved, worseBy: 0.1, minimumUnits: 200}}
  rollbackAction: {{immediate: set {key} default to fallback}}
"""


@dataclass(frozen=True, slots=True)
class Harm:
    """Something that goes wrong for one variation, or for all; times are hours since the beginning of the week."""

    rule: str
    effect: Effect
    size: float
    """The share of units, or the factor."""
    variation: str | None
    begins: float
    ends: float
    """When it was repaired, or the variation rolled back."""
    within: float
    """Minutes within which a signal must come; without a limit, there must be none."""


@dataclass(frozen=True, slots=True)
class Flag:
    """A flag, and what happens to it in the week."""

    key: str
    units: float
    """A minute, on average over the day; at noon there are ten times as many as at midnight."""
    shares: Sequence[tuple[float, Mapping[str, float]]]
    """Who gets which variation from an hour on."""
    harms: Sequence[Harm] = ()
    late: float = 0
    """Minutes after which outcomes are published."""
    files: Mapping[float, str] = field(default_factory=dict)
    """What the flag file is from an hour on; it begins as `flag_file` has it."""


def flag_file(key: str, fallbacks: float = 0.05, state: str = "ab") -> str:
    """Return a flag file with all kinds of rules."""
    return _FILE.format(key=key, fallbacks=fallbacks, state=state)


def _at(day: int, hour: float, minute: float = 0) -> float:
    return 24 * day + hour + minute / 60


_TEST: Final = {"control": 0.5, "candidate": 0.5}
_CANARY: Final = {"control": 0.95, "candidate": 0.05}
_BACK: Final = {"fallback": 1.0}

MON, TUE, WED, THU, FRI, SAT, SUN = range(7)

FLAGS: Final = (
    Flag(
        "answers",
        60,
        [
            *((0, _TEST), (_at(MON, 10, 20), _BACK), (_at(MON, 14), _TEST)),
            *((_at(WED, 0, 20), _BACK), (_at(WED, 9), _TEST), (_at(SAT, 20, 10), _BACK)),
        ],
        [
            Harm("fallbacks", "fallbacks", 0.3, "candidate", _at(MON, 10), _at(MON, 10, 20), 5),
            # repaired before midnight, and back after it
            Harm("fallbacks", "fallbacks", 0.5, "candidate", _at(TUE, 23, 20), _at(TUE, 23, 35), 15),
            Harm("fallbacks", "fallbacks", 0.5, "candidate", _at(WED, 0, 3), _at(WED, 0, 20), 15),
            Harm("slow", "latency", 2, "candidate", _at(THU, 15), _at(THU, 16), 10),
            Harm("unsafe", "report", 1, "candidate", _at(SAT, 20), _at(SAT, 20, 10), 1),
            Harm("failures", "failures", 0.3, "fallback", _at(SUN, 11), _at(SUN, 13), 5),  # the rollback does harm
        ],
    ),
    Flag(
        "summaries",
        20,
        [(0, _TEST)],
        [
            Harm("fallbacks", "fallbacks", 0.25, "candidate", _at(TUE, 1), _at(TUE, 5), 60),
            Harm("segment", "enterprise", 0.3, "candidate", _at(WED, 8), _at(FRI, 8), 24 * 60),
            # the bound was meant to be 0.05; the file is corrected an hour later
            Harm("fallbacks", "fallbacks", 0.2, "candidate", _at(SUN, 10), _at(SUN, 14), 80),
        ],
        files={_at(SAT, 9): flag_file("summaries", 0.5), _at(SUN, 11): flag_file("summaries")},
    ),
    Flag(
        "router",
        60,
        [(0, _TEST)],
        [Harm("dear", "cost", 2, "candidate", _at(WED, 12), _at(WED, 18), 60)],
        late=12,
    ),
    Flag(
        "triage",
        6,
        [(0, _TEST)],
        [
            Harm("silence", "outcomes", 1, None, _at(THU, 11), _at(THU, 12), 15),
            Harm("fallbacks", "fallbacks", 0.3, "control", _at(SAT, 3), _at(SAT, 9), 120),
        ],
    ),
    # healthy: a canary that grows and wins, until the flag is removed from the service
    Flag(
        "translation",
        12,
        [(0, _CANARY), (_at(TUE, 9), _TEST), (_at(FRI, 18), {"candidate": 1.0}), (_at(SAT, 18), {})],
        files={_at(FRI, 18): flag_file("translation", state="cleanup")},
    ),
    # the neighbour whose file is broken from Tuesday to Sunday
    Flag(
        "search",
        12,
        [(0, _TEST)],
        [Harm("failures", "failures", 0.3, "candidate", _at(FRI, 10), _at(FRI, 11), 20)],
        files={_at(TUE, 9): "flag: {key: search, variations: [", _at(SUN, 9): flag_file("search")},
    ),
    # added while the neighbour's file is broken
    Flag(
        "new",
        12,
        [(_at(WED, 9), _TEST)],
        [Harm("unsafe", "report", 1, "candidate", _at(THU, 9), _at(THU, 9, 1), 1)],
        files={0: "", _at(WED, 8): flag_file("new")},
    ),
)


def traffic(flag: Flag, rng: np.random.Generator, hours: float) -> pa.Table:
    """Return the traffic of the first hours of the week."""
    steps = np.arange(int(hours * 60))
    rate = flag.units * (1 - 9 / 11 * np.cos(2 * np.pi * steps / 1_440))
    minute = np.repeat(steps, rng.poisson(rate))
    hour = np.sort(minute + rng.random(len(minute))) / 60
    variation = _assigned(flag, rng, hour)
    hour, variation = hour[variation != ""], variation[variation != ""]
    count, time = len(hour), START + (hour * HOUR).astype(np.int64)

    def harmed(effect: str, healthy: float) -> Numbers:
        size = np.full(count, float(healthy))
        for harm in flag.harms:
            if harm.effect == effect:
                is_meant = (variation == harm.variation) | (harm.variation is None)
                size[is_meant & (hour >= harm.begins) & (hour < harm.ends)] = harm.size
        return size

    is_enterprise = rng.random(count) < 0.4
    resolved = rng.random(count) < 0.65 - harmed("enterprise", 0) * is_enterprise
    latency = rng.lognormal(7, 0.57, count) * harmed("latency", 1)  # the 95th percentile is 2,800 ms
    cost = np.where(rng.random(count) < 0.01, 2.0, 0.02) * harmed("cost", 1)
    units = {
        "flag_key": flag.key,
        "unit_id": pa.array([f"{flag.key}-{number}" for number in range(count)]),
        "variation": pa.array(variation),
    }
    exposures = _events(
        "exposure",
        time,
        event="exposed",
        attributes=pa.array([{}, {"plan": "enterprise"}], _SCHEMA.field("attributes").type).take(is_enterprise * 1),
        fallback_used=pa.array(rng.random(count) < harmed("fallbacks", 0.03)),
        failed=pa.array(rng.random(count) < harmed("failures", 0.01)),
        **units,
    )
    values = np.stack([resolved, latency, cost], axis=1).ravel()
    names = pa.array(np.tile(["resolved", "latency", "cost"], count))
    readings = pa.MapArray.from_arrays(np.arange(count + 1, dtype=np.int32) * 3, names, pa.array(values))
    outcomes = _events("outcome", time + 5_000_000, int(flag.late * MINUTE), event="done", values=readings, **units)
    found = [exposures, outcomes.filter(pa.array(harmed("outcomes", 0) == 0)), *_reports(flag)]
    return pa.concat_tables(found)


def _assigned(flag: Flag, rng: np.random.Generator, hour: Numbers) -> npt.NDArray[np.object_]:
    """Return the variation of each unit; empty while the flag is not in use."""
    found, chance = np.full(len(hour), "", object), rng.random(len(hour))
    for since, shares in flag.shares:
        found[hour >= since] = ""
        bounds = np.cumsum([0.0, *shares.values()])
        for name, least, most in zip(shares, bounds, bounds[1:], strict=False):
            found[(hour >= since) & (chance >= least) & (chance < most)] = name
    return found


def _reports(flag: Flag) -> list[pa.Table]:
    """Return the confirmed reports of unsafe answers."""
    return [
        _events(
            "guardrail",
            np.array([START + int(harm.begins * HOUR)]),
            flag_key=flag.key,
            unit_id=f"{flag.key}-unsafe",
            variation=harm.variation,
            event="review",
            guardrail="unsafe_answer",
            severity="severe",
            confirmed=True,
            values=pa.array([[("value", 1.0)]], pa.map_(pa.string(), pa.float64())),
        )
        for harm in flag.harms
        if harm.effect == "report"
    ]


def _events(kind: str, time: npt.NDArray[np.int64], late: int = 0, **columns: object) -> pa.Table:
    return event_table(_SCHEMA, time, kind=kind, record_time=pa.array(time + late), **columns)
