"""What closes cost in a partition that has grown through a checkpoint a minute, with simulated time.

    python -m benchmarks.speed.closes [visits] [all-day] [week] [two-flags] [--rate 17] [--interval 15]

The CPU time is that of all checkpoints that close, with their merges and Parquet files.
"""

import argparse
import resource
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.workloads.open_events import START, TOPICS, Numbers, event_table
from contracts.durations import HOUR, MINUTE
from contracts.flags import Contract
from contracts.wire.columns import EVENT, TIMESTAMP
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.allocator import retain_freed_memory
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import Manifest
from sinks.formats.segments import with_unit_hashes
from sinks.storage import open_storage
from tests.support.pipeline.lab import FLAG, Lab, contract

_REQUESTS_PER_VISIT: Final = 5
_VISIT: Final = 10 * MINUTE


@dataclass(frozen=True)
class Load:
    """Requests with an exposure and an outcome each."""

    windows: tuple[str, ...] = ("24h",)
    """The fact window of each flag. The flags share their users, and the requests."""
    visits_per_day: int = 1
    """How often a user comes on average."""
    arrival: int = 0
    """Users begin evenly over this many µs. Otherwise the windows of users who are always active would end at once."""


LOADS: Final = {
    "visits": Load(),
    "all-day": Load(visits_per_day=48, arrival=24 * HOUR),
    "week": Load(windows=("7d",)),
    "two-flags": Load(windows=("1h", "3d")),
}


class Partition:
    """A partition that gets `rate` events per second."""

    def __init__(self, lake: str, load: Load, rate: int) -> None:
        self.contracts = [
            contract(FLAG.replace("route", f"flag_{window}").replace("24h", window) + f"  factWindow: {window}\n")
            for window in load.windows
        ]
        self._arrival = load.arrival
        storage = open_storage(lake)
        open_lake(storage, lambda: "lake")
        self._lab = Lab(contracts=tuple(self.contracts))
        self._worker = self._lab.writer(storage)
        self._requests_per_minute = rate * 30
        self._users = self._requests_per_minute * 1_440 // _REQUESTS_PER_VISIT // load.visits_per_day
        self.now = self.manifest.watermark or START

    @property
    def manifest(self) -> Manifest:
        return self._worker.base

    def advance(self, minutes: int, *, closes: bool) -> float:
        """Write the next minutes as one checkpoint, and return its CPU seconds."""
        rng = np.random.default_rng(self.now)
        times = np.sort(rng.integers(self.now, self.now + minutes * MINUTE, self._requests_per_minute * minutes))
        visits = (times - START - rng.integers(0, _VISIT, len(times))) * self._requests_per_minute // MINUTE
        users = _scramble(visits // _REQUESTS_PER_VISIT) % self._users
        has_arrived = users / self._users * self._arrival <= times - START
        users = users[has_arrived]
        times = times[has_arrived]
        flags = rng.integers(0, len(self.contracts), len(times))
        self._lab.now = self.now = self.now + minutes * MINUTE

        unsaved = PartitionBuffer(next_offsets=self.manifest.next_offsets, watermark=self.now)
        for number, flag in enumerate(self.contracts):
            first = dict(unsaved.next_offsets)
            for events in _events(flag, users[flags == number], times[flags == number], unsaved.next_offsets):
                unsaved.events += events.to_batches()
                unsaved.rows += len(events)
            offsets = unsaved.next_offsets.items()
            unsaved.versions[flag.version] = {
                name: (first[name], end - 1) for name, end in offsets if end > first[name]
            }

        began = time.process_time()
        self._worker.commit(unsaved, "due" if closes else "nothing")
        self._lab.published.clear()
        return time.process_time() - began


def _scramble(numbers: Numbers) -> Numbers:
    mixed = numbers.astype(np.uint64)
    for _ in range(2):
        mixed *= np.uint64(0x9E3779B97F4A7C15)
        mixed ^= mixed >> np.uint64(32)
    return (mixed >> np.uint64(1)).astype(np.int64)


def _events(flag: Contract, users: Numbers, times: Numbers, offsets: dict[str, int]) -> Iterator[pa.Table]:
    """Yield the exposures and the outcomes of some requests, as the Python client sends them, and advance `offsets`."""
    count = len(users)
    rng = np.random.default_rng(times[:1])
    names = _join("user_", pa.array(users))
    variation = pa.DictionaryArray.from_arrays(pa.array(users % 2, pa.int32()), pa.array(["control", "candidate"]))
    ids = pa.array(np.frombuffer(rng.bytes(16 * count).hex().encode(), "S32")).cast(pa.string())
    latency = pa.array(rng.lognormal(7, 0.6, count).round(3))
    keys = pa.array(["resolved"]).take(np.zeros(count, np.int64))
    route = '"assignmentUnit":"user","modelRoute":"a","promptVersion":"p","retrievalProfile":"r","fallbackUsed":false'
    usage = _join('"latencyMs":', latency, ',"inputTokens":300,"modelCalls":1,"refused":false,"filtered":false')
    kinds: dict[str, tuple[Numbers, object, dict[str, object]]] = {
        "exposure": (times - 1_000_000, route, {"event": "shown", "assignment_unit": "user", "fallback_used": False}),
        "outcome": (
            times,
            usage,
            {"event": "done", "values": pa.MapArray.from_arrays(range(count + 1), keys, latency)},
        ),
    }
    for kind, (at, fields, columns) in kinds.items():
        topic = TOPICS[kind]
        offsets[topic] += count
        stamps = pa.array(at, pa.timestamp("us"))
        head = f'{{"event":"{columns["event"]}","flagKey":"{flag.flag_key}","unitId":"'
        value = _join(
            head, names, '","variation":"', variation, '",', fields, ',"eventId":"', ids, '","timestamp":"', stamps
        )
        table = event_table(
            EVENT,
            at,
            kind=kind,
            topic=topic,
            offset=pa.array(np.arange(offsets[topic] - count, offsets[topic])),
            record_time=pa.array(times // 1_000 * 1_000, TIMESTAMP),
            flag_key=flag.flag_key,
            unit_id=names,
            variation=variation,
            event_id=ids,
            contract_version=flag.version,
            value=value,
            key=names,
            checksum=pa.array(rng.integers(0, 2**31, count)),
            **columns,
        )
        yield with_unit_hashes(table)


def _join(*texts: object) -> pa.Array:
    parts = [text.cast(pa.string()) if isinstance(text, pa.Array) else text for text in texts]
    return pc.binary_join_element_wise(*parts, "")


def measure(lake: str, name: str, rate: int, interval: int, hours: int) -> None:
    """Fill a partition until its windows have closed for some hours, and print what the following `hours` cost."""
    partition = Partition(lake, LOADS[name], rate)
    longest_window = max(flag.window_us for flag in partition.contracts)
    step = max(160_000 // (rate * 60), 2)  # minutes: about as many events as a sorted segment has
    while partition.now < START + LOADS[name].arrival + longest_window + 2 * HOUR:
        partition.advance(step - 1, closes=False)
        partition.advance(1, closes=True)

    before = partition.manifest
    closes = []
    for minute in range(1, hours * 60 + 1):
        seconds = partition.advance(1, closes=minute % interval == 0)
        if minute % interval == 0:
            closes.append(seconds)

    after = partition.manifest
    decided = after.totals["joined"] - before.totals["joined"]
    files = [*after.segments, *after.residue]
    print(
        f"{name}, a close every {interval} minutes: {sum(closes) / decided * 1e6:.0f} µs per decided event, "
        f"{decided // len(closes):,} events per close, {max(closes):.1f} s at most; {after.open_events:,} open events "
        f"in {len(files)} files of {sum(file.size for file in files) / 1e6:.0f} MB; "
        f"peak memory {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MB",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("loads", nargs="*", metavar="load", help=f"any of {', '.join(LOADS)}; all by default")
    parser.add_argument("--rate", type=int, default=17, help="events per second")
    parser.add_argument("--interval", type=int, default=15, help="minutes between closes")
    parser.add_argument("--hours", type=int, default=4, help="simulated hours to measure")
    parser.add_argument("--lake", help="a directory or bucket whose lake to continue, for one load")
    options = parser.parse_args()
    retain_freed_memory()
    for name in options.loads or LOADS:
        with tempfile.TemporaryDirectory() as directory:
            measure(options.lake or directory, name, options.rate, options.interval, options.hours)


if __name__ == "__main__":
    main()
