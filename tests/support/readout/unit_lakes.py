"""A lake with units of each kind: some windows are closed, others open."""

from pathlib import Path
from typing import Final

from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure, outcome

HOSTILE: Final = "<b>'\x1b[1m\u202e"
LATER: Final = 100  # hours: the windows of the first day are closed by then

ROUTE: Final = contract(FLAG.replace("\nexperiment:", "\n  assignment: {unit: user}\nexperiment:"))
BY_CUSTOMER: Final = "{event: done, kind: mean, aggregate: count, window: 24h, goal: decrease, unit: customer}"
OTHER: Final = contract(FLAG.replace("key: route", "key: other") + f"    refunds: {BY_CUSTOMER}\n")


def written(root: Path) -> Path:
    """Write the lake and return its directory."""
    storage, lab = LocalStorage(root), Lab(contracts=(ROUTE, OTHER))
    open_lake(storage, lambda: "lake")
    lab.publish(
        "exposures",
        exposure("clean", 1),
        exposure("twice", 1),
        exposure("twice", 2, "candidate"),
        exposure("fell back", 1, "candidate", fallbackUsed=True, traceId="a/<b>"),
        exposure("too late", 1),
        exposure("refused", 1, "control", fallbackUsed="maybe"),
        exposure("excluded", 1, assignmentUnit="account"),
        exposure("both", 1),
        exposure("both", 1, "candidate", flagKey="other"),
        exposure(HOSTILE, 1),
        exposure("somebody", LATER),
    )
    lab.publish(
        "outcomes",
        outcome("clean", 2, resolved=False),
        outcome("clean", 3),
        outcome("clean", 3),
        outcome("clean", 4, flagKey="rout"),
        outcome("twice", 3, "candidate"),
        outcome("fell back", 2, "candidate"),
        outcome("nobody", 2),
        b'{"event": "done", "unitId": "both", "timestamp": "2026-06-07T03:00:00Z", "resolved": true}',
        outcome("somebody", LATER),
    )
    writer = lab.writer(storage)
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    lab.publish("exposures", exposure("open", LATER + 1, "candidate"))
    lab.publish("outcomes", outcome("too late", 2), outcome("open", LATER + 2, "candidate"))
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    return root
