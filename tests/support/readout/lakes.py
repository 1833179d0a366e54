"""Lakes on disk with generated experiments, decoded and joined by the real pipeline."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import numpy as np

from contracts.flags import load_contract
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab

BEGIN: Final = datetime(2026, 6, 8, tzinfo=UTC)
"""Start of the A/B test."""

FLAG: Final = """\
flag:
  key: answers
  type: json
  variations:
    control: {modelRoute: a}
    candidate: {modelRoute: b}
  assignment: {unit: conversation_id}
experiment:
  key: answers_test
  owner: support
  decisionDate: 2026-07-01
  states:
    - {state: canary, from: 2026-06-01T00:00:00Z}
    - {state: ab, from: 2026-06-08T00:00:00Z}
  allocation: {control: 0.5, candidate: 0.5}
  minimumUnits: 1000
  attributes: [plan]
  metrics:
    resolved: {event: done, field: resolved, kind: proportion, aggregate: last, window: 1h, goal: increase}
  primaryMetric: resolved
"""


@dataclass(frozen=True, slots=True)
class Unit:
    """One conversation with its exposure and outcome."""

    name: str
    variation: str
    minute: float
    resolved: bool | None
    """None: there is no outcome."""
    fell_back: bool = False
    failed: bool = False
    plan: str = "team"
    knows_flag: bool = True
    """Whether the system that sends the outcome does."""

    def exposure(self) -> bytes:
        """Return its exposure."""
        route = {"control": "a", "candidate": "a" if self.fell_back else "b"}[self.variation]
        body = {"assignmentUnit": "conversation", "modelRoute": route, "fallbackUsed": self.fell_back}
        unused = {"promptVersion": "none", "retrievalProfile": "none"}
        failed = {"failed": True} if self.failed else {}
        return self._event(0, event="shown", attributes={"plan": self.plan}, **body, **unused, **failed)

    def outcomes(self) -> Iterator[bytes]:
        """Yield its outcome, if there is one."""
        if self.resolved is not None:
            unknown = {} if self.knows_flag else {"flagKey": None, "variation": None}
            yield self._event(5, event="done", resolved=self.resolved, **unknown)

    def _event(self, minutes: float, **more: Any) -> bytes:
        at = (BEGIN + timedelta(minutes=self.minute + minutes)).isoformat(timespec="milliseconds")
        return json.dumps(
            {"flagKey": "answers", "unitId": self.name, "variation": self.variation, "timestamp": at, **more}
        ).encode()


def experiment(
    units: int, *, control: float = 0.6, candidate: float = 0.6, share: float = 0.5, seed: int = 1
) -> list[Unit]:
    """Return an experiment of ten days in which these shares of each variation are resolved."""
    rng = np.random.default_rng(seed)
    found = []
    for number, minute in enumerate(np.sort(rng.random(units)) * 10 * 24 * 60):
        variation = "candidate" if rng.random() < share else "control"
        resolved = rng.random() < {"control": control, "candidate": candidate}[variation]
        plan = ("team", "enterprise")[int(rng.integers(2))]
        found.append(Unit(f"unit{number}", variation, float(minute), bool(resolved), plan=plan))
    return found


def written(root: Path, units: Iterable[Unit], flag: str = FLAG) -> Path:
    """Write a lake with the facts of these units, and return its directory."""
    units = sorted(units, key=lambda unit: unit.minute)
    lab = Lab(contracts=(load_contract(flag, "answers.yaml"),))
    lab.publish("exposures", *(unit.exposure() for unit in units))
    lab.publish("outcomes", *(outcome for unit in units for outcome in unit.outcomes()))
    return joined(root, lab, everything=True)


def joined(root: Path, lab: Lab, *, everything: bool = False) -> Path:
    """Join all that was published to a lab, write it to a new lake, and return its directory.

    Without `everything`, windows that have not ended stay open.
    """
    storage = LocalStorage(root)
    open_lake(storage, lambda: "lake")
    writer = lab.writer(storage)
    for topic in lab.logs:
        lab.read(writer, topic, most=len(lab.logs[topic]) + 1, at_end=True)
    lab.checkpoint(writer, close=True, everything=everything)
    return root
