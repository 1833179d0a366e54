"""Measures a readout beside outcomes that name their unit alone.

python -m benchmarks.unit_events [OUTCOMES]; default: 10,000,000.

A worker writes a lake with a million units of the example flag, from ten days. The other outcomes are all
`ticket_reopened`, and a third of them are about these units.
"""

import sys
import time
from collections.abc import Iterator
from typing import Final

import numpy as np

from benchmarks.open_events import CONTRACT
from benchmarks.stream import AT_A_TIME, EXAMPLE, SHAPES, START, Stream, unit_name
from benchmarks.testbed import CLOSING, start_testbed
from operations.demo.traffic import SyntheticMessage

UNITS: Final = 1_000_000
HOURS: Final = 240


def main(outcomes: int) -> None:
    """Print time and memory of a readout."""
    stream = Stream(SHAPES["plain"], int(UNITS * 2.2), EXAMPLE, HOURS)
    with start_testbed() as testbed:
        settings = testbed.prepare("units", stream)
        testbed.publish("units", _reopened(stream, outcomes))
        with testbed.run(settings) as run:
            run.start_worker(*CLOSING)
            run.wait()
            run.start("evidence_pipeline", "readout", CONTRACT.flag_key)
            usage = run.wait()[-1]
    used = f"{usage.wall:.1f} s, {usage.cpu:.1f} s CPU, {usage.peak / 1e6:,.0f} MB"
    print(f"{outcomes:,} outcomes: {used}")


def _reopened(stream: Stream, count: int) -> Iterator[SyntheticMessage]:
    rng, now = np.random.default_rng(1), time.time_ns() // 1_000_000
    for first in range(0, count, AT_A_TIME):
        units = rng.integers(0, 3 * stream.units, min(AT_A_TIME, count - first))
        times = rng.integers(START, stream.end, len(units)).astype("datetime64[ms]")
        for number, (unit, at) in enumerate(zip(map(unit_name, units.tolist()), times.astype(str), strict=True), first):
            value = f'{{"event":"ticket_reopened","eventId":"{number:016x}","unitId":"{unit}","timestamp":"{at}Z"}}'
            yield SyntheticMessage("outcome", unit.encode(), value.encode(), now)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 10_000_000)
