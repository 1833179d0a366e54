"""Compacts a lake with a fault, which environment variables set: `python -m tests.support.chaos.compaction LAKE`."""

import sys
from pathlib import Path

from sinks.storage import LocalStorage
from tests.support.chaos.points import Plan, Points, WatchedStorage
from tests.support.lake.compacting import compact_lake


def main() -> None:
    points = Points(Plan.from_environment())
    storage = WatchedStorage(LocalStorage(Path(sys.argv[1])), points)
    compact_lake(storage, points.begin, lambda: points.end(done=True))


if __name__ == "__main__":
    main()
