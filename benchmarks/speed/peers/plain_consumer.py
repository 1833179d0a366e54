"""A plain consumer: confluent-kafka, json, pydantic models, a dict of units, pyarrow.

Events are in memory until their window closes; a crash loses them, or writes facts twice. A record that fails
validation stops the program.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from heapq import heappop, heappush
from typing import Any, Final, Literal

import pyarrow as pa
import pyarrow.parquet as pq
from pydantic import AwareDatetime, BaseModel, ConfigDict
from pydantic.alias_generators import to_camel

from benchmarks.speed.peers.arguments import KINDS, LATENCY_WINDOW, LATENESS, WINDOW, Arguments
from benchmarks.speed.peers.topics import Place, Topics

AT_A_TIME: Final = 1_000
ROWS_A_GROUP: Final = 50_000
WINDOW_LENGTH: Final = timedelta(microseconds=WINDOW)
LATENCY_LENGTH: Final = timedelta(microseconds=LATENCY_WINDOW)

FACTS: Final = pa.schema(
    [
        *((name, pa.string()) for name in ("flag_key", "unit_id", "variation")),
        ("window_start", pa.timestamp("us", "UTC")),
        *((name, pa.int64()) for name in ("exposures", "fallbacks", "outcomes", "guardrails")),
        *((name, pa.float64()) for name in ("resolved", "human_correction", "latency", "cost")),
        ("clean", pa.bool_()),
    ]
)


class Event(BaseModel):
    """The fields of all events."""

    model_config = ConfigDict(alias_generator=to_camel, frozen=True)

    event: str
    flag_key: str
    unit_id: str
    variation: str
    timestamp: AwareDatetime


class Exposure(Event):
    """What ran for a unit."""

    assignment_unit: str
    model_route: str
    prompt_version: str
    retrieval_profile: str
    fallback_used: bool


class Outcome(Event):
    """What is measured of a unit."""

    resolved_without_escalation: bool
    human_correction: bool
    latency_ms: float
    estimated_cost: float


class Guardrail(Event):
    """A problem with an answer."""

    guardrail: str
    value: float
    severity: Literal["info", "warning", "severe"]
    confirmed: bool | None = None


MODELS: Final[dict[str, type[Event]]] = dict(zip(KINDS, (Exposure, Outcome, Guardrail), strict=True))


@dataclass(slots=True)
class Unit:
    """The events of a unit until its window closes, without duplicates."""

    exposures: list[Event] = field(default_factory=list)
    outcomes: list[Any] = field(default_factory=list)
    guardrails: list[Event] = field(default_factory=list)

    def fact(self) -> dict[str, Any]:
        """Return the fact of the window that its first exposure opens."""
        first = min(self.exposures, key=lambda exposure: exposure.timestamp)
        start, end = first.timestamp, first.timestamp + WINDOW_LENGTH
        outcomes = sorted((o for o in self.outcomes if start <= o.timestamp < end), key=lambda o: o.timestamp)
        own = [outcome for outcome in outcomes if outcome.variation == first.variation]
        latencies = [outcome.latency_ms for outcome in own if outcome.timestamp < start + LATENCY_LENGTH]
        fallbacks = sum(exposure.fallback_used for exposure in self.exposures if isinstance(exposure, Exposure))
        return {
            "flag_key": first.flag_key,
            "unit_id": first.unit_id,
            "variation": first.variation,
            "window_start": start,
            "exposures": len(self.exposures),
            "fallbacks": fallbacks,
            "outcomes": len(outcomes),
            "guardrails": sum(start <= guardrail.timestamp < end for guardrail in self.guardrails),
            "resolved": own[-1].resolved_without_escalation if own else None,
            "human_correction": any(outcome.human_correction for outcome in own) if own else None,
            "latency": max(latencies, default=None),
            "cost": sum(outcome.estimated_cost for outcome in own) if own else None,
            "clean": not fallbacks and len(own) == len(outcomes),
        }


class Units:
    """All units whose windows are open."""

    def __init__(self) -> None:
        self._units: dict[tuple[str, str], Unit] = {}
        self._exposed: list[tuple[datetime, tuple[str, str]]] = []  # a heap

    def add(self, kind: str, event: Event) -> None:
        """Add an event, unless it is a duplicate."""
        key = (event.flag_key, event.unit_id)
        unit = self._units.get(key)
        if unit is None:
            unit = self._units[key] = Unit()
        events: list[Any] = getattr(unit, kind)
        if event not in events:
            events.append(event)
            if kind == "exposures":
                heappush(self._exposed, (event.timestamp, key))

    def close(self, watermark: datetime) -> Iterator[dict[str, Any]]:
        """Remove the units whose windows have ended, and yield their facts."""
        through = watermark - timedelta(microseconds=WINDOW + LATENESS)
        while self._exposed and self._exposed[0][0] <= through:
            unit = self._units.pop(heappop(self._exposed)[1], None)
            if unit is not None:
                yield unit.fact()


def main() -> None:
    """Read the topics to their ends, and write the facts of all windows."""
    arguments = Arguments.read()
    topics, units, facts, latest = Topics(arguments), Units(), list[dict[str, Any]](), dict[Place, datetime]()
    with pq.ParquetWriter(arguments.facts, FACTS, compression="zstd") as writer:
        while not topics.ended:
            for place, value in topics.read(AT_A_TIME):
                event = MODELS[place[0]].model_validate(json.loads(value))
                units.add(place[0], event)
                latest[place] = max(event.timestamp, latest.get(place, event.timestamp))
            watermark = topics.watermark(latest)
            if watermark is not None:
                facts.extend(units.close(watermark))
            if len(facts) >= ROWS_A_GROUP:
                writer.write_table(pa.Table.from_pylist(facts, FACTS))
                facts.clear()
        facts.extend(units.close(datetime.max.replace(tzinfo=UTC)))
        writer.write_table(pa.Table.from_pylist(facts, FACTS))


if __name__ == "__main__":
    main()
