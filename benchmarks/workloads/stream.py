"""Generates the events that workers read in the benchmarks, the same in every run.

All exposures of a unit name one variation. First exposures are evenly spread, so at the end 60% of the units are in
windows of 24 h that have not closed. Records are at most 30 s out of order, and 0.5% are duplicates. 2% of the
exposures ran a fallback, and 1% of the outcomes name the other variation. Numbers are multiples of 1/64, so sums do
not depend on the order.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from contracts.flags import load_contract
from contracts.wire.columns import KINDS
from operations.publishing import SyntheticMessage

_FLAG: Final = Path(__file__).parents[2] / "examples" / "support_answer_model_route.yaml"
EXAMPLE: Final = {_FLAG.name: _FLAG.read_text(encoding="utf-8")}

START: Final = 1_780_790_400_000  # ms, 2026-06-07
MINUTE: Final = 60_000  # ms, like the next two constants
HOUR: Final = 60 * MINUTE
OUT_OF_ORDER: Final = MINUTE // 2  # half of what the worker allows
AT_A_TIME: Final = 50_000
TEXTS: Final = 997  # distinct attribute values

AGGREGATES: Final = ("last", "any", "max", "sum", "mean", "first", "min", "all", "count")
YES_OR_NO: Final = frozenset({"last", "any", "all", "first"})
VARIATIONS: Final = ("control", "candidate")


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a stream; numbers of events are means for a unit and flag."""

    flags: int = 1
    metrics: int = 4
    exposures: int = 1
    outcomes: float = 1.0
    guardrails: float = 0.2
    text: int = 0
    """The length of an attribute that each event has."""
    skew: float = 0.0
    """The share of all events that belong to one unit."""
    ids: bool = False
    """Whether each event has an eventId."""
    window_hours: tuple[int, ...] = (24,)
    """The windows of the flags, in turns."""


PLAIN: Final = Shape()


class Stream:
    """The events of a shape, in the order of arrival."""

    def __init__(
        self, shape: Shape, events: int, flags: Mapping[str, str] | None = None, hours: float = 25 / 0.6
    ) -> None:
        """Generate about `events` events within `hours` hours. `flags` replaces the shape's own flag files."""
        self.shape, self.end = shape, START + int(hours * HOUR)
        self.flags = flags or {f"flag_{number}.yaml": _flag_file(shape, number) for number in range(shape.flags)}
        self.units = max(int(events / shape.flags / (shape.exposures + shape.outcomes + shape.guardrails)), 2)

    @property
    def count(self) -> int:
        """The number of events."""
        return len(self._order)

    @property
    def watermark(self) -> int:
        """A watermark in µs that every partition passes."""
        return (self.end - MINUTE - HOUR) * 1_000

    def messages(self, published: int) -> Iterator[SyntheticMessage]:
        """Yield the events as records with the timestamp `published` (ms).

        That should be now: brokers may delete records as old as the events before they are read.
        """
        write, columns = _Writer(self.shape, self.flags.values()).value, self._columns
        for start in range(0, len(self._order), AT_A_TIME):
            rows = self._order[start : start + AT_A_TIME]
            part = [columns[name][rows].tolist() for name in ("kind", "flag", "unit", "mistaken", "chance")]
            stamps = np.datetime_as_string(columns["time"][rows].astype("datetime64[ms]"), unit="ms").tolist()
            for kind, flag, unit, mistaken, chance, stamp in zip(*part, stamps, strict=True):
                name = unit_name(unit)
                value = write(kind, flag, name, (unit + mistaken) % 2, f"{stamp}Z", chance)
                yield SyntheticMessage(KINDS[kind], name.encode(), value, published)

    @cached_property
    def _columns(self) -> dict[str, npt.NDArray[Any]]:
        rng, shape = np.random.default_rng(1), self.shape
        unit = np.repeat(np.arange(self.units), shape.flags)
        flag = np.tile(np.arange(shape.flags), self.units)
        first = START + unit * (self.end - START) // self.units + rng.integers(0, MINUTE, len(unit))
        parts = []
        for kind, mean in enumerate((shape.exposures, shape.outcomes, shape.guardrails)):
            whole = np.full(len(unit), int(mean)) + (rng.random(len(unit)) < mean % 1)
            rows = np.repeat(np.arange(len(unit)), whole)
            if kind == 0:
                again = np.diff(rows, prepend=-1) == 0
                after = np.where(again, rng.integers(1, 20 * HOUR, len(rows)), 0)
            else:
                after = 1 + rng.exponential(30 * MINUTE if shape.exposures == 1 else 6 * HOUR, len(rows)).astype(int)
            parts.append((np.full(len(rows), kind), rows, first[rows] + after))
        kinds, rows, times = (np.concatenate([part[place] for part in parts]) for place in range(3))
        hot = rng.random(self.units)[unit[rows]] < shape.skew
        return {
            "kind": kinds,
            "flag": flag[rows],
            "unit": np.where(hot, 0, unit[rows]),
            "time": times,
            "mistaken": (kinds == 1) & (rng.random(len(kinds)) < 0.01),
            "chance": rng.integers(0, 1_000_000, len(kinds)),
        }

    @cached_property
    def _order(self) -> npt.NDArray[np.int64]:
        """The rows of `_columns` in the order of arrival, with duplicates, without those after the end."""
        rng, times = np.random.default_rng(2), self._columns["time"]
        happened = np.flatnonzero(times < self.end)
        rows = np.concatenate([happened, happened[rng.random(len(happened)) < 0.005]])
        return rows[np.argsort(times[rows] + rng.integers(0, OUT_OF_ORDER, len(rows)), kind="stable")]


def unit_name(number: int) -> str:
    """Return the ID of a unit: neighbours differ in all digits, as real IDs do."""
    return f"unit_{number * 2_654_435_761 % 2**32:08x}"


class _Writer:
    """Writes events of some flags as JSON, from templates, which takes seconds for a million."""

    def __init__(self, shape: Shape, flags: Iterable[str]) -> None:
        letters = np.frombuffer(b"abcdefghijklmnopqrstuvwxyz 0123456789", np.uint8)
        rng, self._ids = np.random.default_rng(3), shape.ids
        self._texts = [rng.choice(letters, shape.text).tobytes().decode() for _ in range(TEXTS if shape.text else 0)]
        self._is_yes_or_no: list[list[bool]] = []  # of each flag's metrics
        self._templates: dict[
            tuple[int, int, int, bool], str
        ] = {}  # by kind, flag, variation, and whether it fell back
        for flag, text in enumerate(flags):
            contract = load_contract(text, "flag.yaml")
            metrics = [metric for metric in contract.fact_metrics if metric.field]
            self._is_yes_or_no.append([metric.kind == "proportion" for metric in metrics])
            for variation, name in enumerate(VARIATIONS):
                common = {"flagKey": contract.flag_key, "unitId": "%s", "variation": name, "timestamp": "%s"}
                common |= {"eventId": "%s"} if self._ids else {}
                common |= {"attributes": {"plan": "team", "context": "%s"}} if self._texts else {}
                for fell_back in (False, True):
                    ran = contract.variations["fallback" if fell_back and "fallback" in contract.variations else name]
                    self._templates[0, flag, variation, fell_back] = _template(
                        event="ai_model_route_exposure",
                        **common,
                        assignmentUnit=contract.unit or "user",
                        modelRoute=ran.model_route,
                        promptVersion=ran.prompt_version,
                        retrievalProfile=ran.retrieval_profile,
                        fallbackUsed=fell_back,
                    )
                values = dict.fromkeys([str(metric.field) for metric in metrics])
                self._templates[1, flag, variation, False] = _template(event=metrics[0].event, **common, **values)
                issue = {"guardrail": "unsafe_answer", "value": None, "severity": "info", "confirmed": False}
                self._templates[2, flag, variation, False] = _template(event="support_guardrail", **common, **issue)

    def value(self, kind: int, flag: int, unit: str, variation: int, stamp: str, chance: int) -> bytes:  # noqa: PLR0917
        """Write one event; `chance`, a random number below a million, determines its values."""
        parts = [unit, stamp]
        if self._ids:
            parts.append(f"{unit}-{kind}{flag}-{stamp}-{chance}")
        if self._texts:
            parts.append(self._texts[chance % TEXTS])
        if kind == 1:
            chances = range(chance, chance + 7 * len(self._is_yes_or_no[flag]), 7)
            parts += [
                ("true" if each % 3 else "false") if is_yes_or_no else repr(each % 100_000 / 64)
                for each, is_yes_or_no in zip(chances, self._is_yes_or_no[flag], strict=True)
            ]
        elif kind == 2:
            parts.append("0" if chance % 50 else "1")
        return (self._templates[kind, flag, variation, kind == 0 and chance < 20_000] % tuple(parts)).encode()


def _template(**event: object) -> str:
    """Return the JSON of an event, with `%s` in place of each None."""
    return json.dumps(event, separators=(",", ":")).replace("null", "%s")


def _flag_file(shape: Shape, number: int) -> str:
    """Return the flag file of one of the shape's flags; JSON is YAML, too."""
    window, metrics = shape.window_hours[number % len(shape.window_hours)], {}
    for place in range(shape.metrics):
        aggregate = AGGREGATES[place % len(AGGREGATES)]
        metrics[f"m{place:02}"] = {
            "event": "done",
            "field": f"field{place:02}",
            "kind": "proportion" if aggregate in YES_OR_NO else "mean",
            "aggregate": aggregate,
            "window": f"{window if place % 3 else max(window // 4, 1)}h",
            "goal": "increase",
        }
    variations = {name: {"modelRoute": name, "promptVersion": "p1", "retrievalProfile": "r1"} for name in VARIATIONS}
    flag = {"key": f"flag_{number}", "type": "json", "variations": variations}
    return json.dumps({"flag": flag, "experiment": {"key": f"test_{number}", "metrics": metrics}})
