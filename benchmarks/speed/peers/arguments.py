"""The command line of each peer, and the columns that it writes.

python -m benchmarks.speed.peers.NAME SOURCE PREFIX FACTS.parquet

SOURCE is the bootstrap address of the brokers, or the directory of the NDJSON files; PREFIX is that of the topics or
files. All windows become facts, with the columns COLUMNS.
"""

import sys
from dataclasses import dataclass
from typing import Final

COLUMNS: Final = (
    *("flag_key", "unit_id", "variation", "window_start"),
    *("exposures", "fallbacks", "outcomes", "guardrails"),
    *("resolved", "human_correction", "latency", "cost", "clean"),
)
KINDS: Final = ("exposures", "outcomes", "guardrails")

HOUR: Final = 3_600_000_000  # µs
WINDOW: Final = 24 * HOUR
LATENCY_WINDOW: Final = HOUR
LATENESS: Final = HOUR
OUT_OF_ORDERNESS: Final = HOUR // 60


@dataclass(frozen=True, slots=True)
class Arguments:
    """Where to read from and what to write."""

    source: str
    prefix: str
    facts: str

    @classmethod
    def read(cls) -> Arguments:
        """Read the command line."""
        return cls(*sys.argv[1:4])
