"""Generates the requests of a flag, and the events that the clients would publish for them."""

from dataclasses import dataclass, fields, replace
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, SECOND
from contracts.wire.columns import EVENT, NUMBERS, TIMESTAMP
from sinks.formats.arrays import Booleans, Integers
from sinks.formats.segments import with_unit_hashes
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.requests import Ending

ZERO: Final = 20_600 * DAY
"""The event time of second 0, in µs."""

_USUAL_ERRORS: Final = 0.01
_REPORTED_SHARE: Final = 0.1
_MARKS: Final = (Ending.REFUSED, Ending.FILTERED, Ending.TRUNCATED, Ending.EMPTY)


@dataclass(frozen=True, slots=True)
class Service:
    """The size and shape of a flag's traffic."""

    per_second: float
    candidate_share: float
    median_seconds: float = 1.5
    spread: float = 0.6
    """The standard deviation of the logarithm of latency and cost. Half of its variance lies between users."""


@dataclass(frozen=True, slots=True)
class Requests:
    """Requests in any order. Times are in seconds."""

    start: Floats
    user: Integers
    is_candidate: Booleans
    seconds: Floats
    cost: Floats
    """0 for a cache hit."""
    ending: Integers
    luck: Floats
    """A random number from 0 to 1, by which a scenario picks its share of the requests."""
    is_harmed: Booleans

    @classmethod
    def draw(cls, service: Service, visits: Floats, users: Integers, rng: np.random.Generator) -> Self:
        """Return healthy traffic, of which 1% fails. Each visit of a user has one to three requests."""
        visit, turn = np.nonzero(np.arange(3) < rng.integers(1, 4, (len(visits), 1)))
        user = users[visit]
        count = len(user)
        user_count = int(users.max(initial=0)) + 1

        deviation = service.spread / np.sqrt(2)
        size = rng.lognormal(0, deviation, user_count)[user] * rng.lognormal(0, deviation, count)
        return cls(
            start=visits[visit] + turn * (10 + 3 * service.median_seconds),
            user=user,
            is_candidate=(rng.random(user_count) < service.candidate_share)[user],
            seconds=service.median_seconds * size,
            cost=0.004 * size,
            ending=np.where(rng.random(count) < _USUAL_ERRORS, Ending.FAILED, Ending.USABLE),
            luck=rng.random(count),
            is_harmed=np.zeros(count, bool),
        )

    @property
    def end(self) -> Floats:
        return self.start + self.seconds

    def during(self, since: float, until: float = np.inf) -> Booleans:
        return (self.start >= since) & (self.start < until)

    def changed(self, where: Booleans, **values: Floats | float) -> Self:
        """Return a copy in which some requests have other values, and count as harmed."""
        columns = {name: np.where(where, value, getattr(self, name)) for name, value in values.items()}
        return replace(self, **columns, is_harmed=self.is_harmed | where)

    def shifted(self, seconds: Floats | float) -> Self:
        return replace(self, start=self.start + seconds)

    def at(self, where: Booleans) -> Self:
        return type(self)(*(getattr(self, column.name)[where] for column in fields(self)))

    def events(self) -> list[pa.Table]:
        """Return the exposures, the calls, and the outcomes of the few users who say whether their task was solved."""
        has_failed = np.isin(self.ending, [Ending.FAILED, Ending.EMPTY])
        exposures = self.as_table(
            "exposure", "exposed", self.start, failed=has_failed, cancelled=self.ending == Ending.CANCELLED
        )

        marks = {ending.name.lower(): self.ending == ending for ending in _MARKS}
        cost = np.where(self.ending == Ending.FAILED, 0, self.cost)
        measured = _maps(
            {"latencyMs": self.seconds * 1_000, "estimatedCost": cost, "modelCalls": self.cost > 0, **marks}
        )
        calls = self.as_table("outcome", "ai_model_call", self.end, values=measured)

        reporting = self.at(self.luck * 1_000 % 1 < _REPORTED_SHARE)
        solved = (reporting.ending == Ending.USABLE) & (reporting.luck * 1e6 % 1 < 0.7)
        return [
            exposures,
            calls,
            reporting.as_table("outcome", "task_done", reporting.end, values=_maps({"solved": solved})),
        ]

    def as_table(self, kind: str, event: str, times: Floats, **more: object) -> pa.Table:
        """Return an event for each request, published at its end."""
        count = len(times)
        columns = {
            "kind": _repeated(kind, count),
            "event": _repeated(event, count),
            "event_time": pa.array(microseconds(times), TIMESTAMP),
            "record_time": pa.array(microseconds(self.end), TIMESTAMP),
            "unit_id": pa.array(self.user).cast(pa.string()),
            "variation": pa.DictionaryArray.from_arrays(self.is_candidate.astype(np.int32), ["control", "candidate"]),
            "event_id": pa.array((self.luck * 2**53).astype(np.int64) + len(event)).cast(pa.string()),
            **more,
        }
        return with_unit_hashes(
            pa.table({field.name: columns.get(field.name, pa.nulls(count, field.type)) for field in EVENT})
        )


def microseconds(seconds: Floats) -> Integers:
    return ZERO + (seconds * SECOND).astype(np.int64)


def _repeated(text: str, count: int) -> pa.Array:
    return pa.DictionaryArray.from_arrays(np.zeros(count, np.int32), [text])


def _maps(columns: dict[str, Floats | Booleans]) -> pa.Array:
    values = np.column_stack([*columns.values()]).astype(float)
    keys = pa.DictionaryArray.from_arrays(np.tile(np.arange(len(columns), dtype=np.int32), len(values)), [*columns])
    return pa.MapArray.from_arrays(np.arange(len(values) + 1) * len(columns), keys, values.ravel(), NUMBERS)
