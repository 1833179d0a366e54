"""Generates events of the example flag: one exposure per unit, and its outcome 5 seconds later."""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.flags import Contract, load_contract
from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from tests.support.pipeline.records import EXAMPLE

MINUTE: Final = 60_000_000
START: Final = 1_780_272_000_000_000
"""Midnight, in µs."""

Numbers = npt.NDArray[np.float64]
_SCHEMA: Final = pa.schema([field.with_nullable(nullable=True) for field in plain_schema(EVENT)])


def contract_with(rules: str, metrics: str = "") -> Contract:
    """Return the example flag with other rules, and more metrics; both are lines of YAML without indentation."""
    before, _, rest = EXAMPLE.partition("  rollbackWhen:\n")
    after = rest[rest.index("  rollbackAction:") :]
    before = before.replace("  primaryMetric:", _indented(metrics) + "  primaryMetric:")
    return load_contract(f"{before}  rollbackWhen:\n{_indented(rules)}{after}", "flag.yaml")


def _indented(lines: str) -> str:
    return "".join(f"    {line}\n" for line in lines.splitlines())


def events(**columns: object) -> pa.Table:
    """Return events with these columns; a single value stands for all rows, and columns that are missing are null."""
    rows = max(len(values) for values in columns.values() if isinstance(values, list | np.ndarray))

    def column(field: pa.Field) -> pa.Array:
        values = columns.get(field.name)
        if isinstance(values, list | np.ndarray):
            return pa.array(values, field.type)
        return pa.nulls(rows, field.type) if values is None else pa.repeat(pa.scalar(values, field.type), rows)

    return pa.table([*map(column, _SCHEMA)], schema=_SCHEMA)


def traffic(
    *,
    minutes: int = 60,
    units_a_minute: int = 140,
    fallbacks: Callable[[Numbers, npt.NDArray[np.str_]], Numbers | float] = lambda _minute, _variation: 0.03,
    failures: Callable[[Numbers, npt.NDArray[np.str_]], Numbers | float] = lambda _minute, _variation: 0.01,
    latency: Callable[[Numbers, npt.NDArray[np.str_]], Numbers | float] = lambda _minute, _variation: 1.0,
    seed: int = 1,
) -> pa.Table:
    """Return the traffic of an A/B test from `START` on; each function gets the minute and variation of each unit.

    The first two return shares, `latency` a factor: the 95th percentile is 2,800 ms times that.
    """
    rng, count = np.random.default_rng(seed), minutes * units_a_minute
    minute = np.sort(rng.uniform(0, minutes, count))
    variation = np.where(rng.random(count) < 0.5, "control", "candidate")
    time = START + (minute * MINUTE).astype(np.int64)
    units = {"unit_id": [f"conv_{unit}" for unit in range(count)], "variation": variation.tolist()}
    exposures = events(
        kind="exposure",
        event_time=time,
        event="ai_model_route_exposure",
        fallback_used=rng.random(count) < fallbacks(minute, variation),
        failed=rng.random(count) < failures(minute, variation),
        **units,
    )
    took = rng.lognormal(7, 0.57, count) * latency(minute, variation)
    outcomes = events(
        kind="outcome",
        event_time=time + 5_000_000,
        event="support_conversation_outcome",
        values=[[("latencyMs", each), ("estimatedCost", each / 1e6)] for each in took.tolist()],
        **units,
    )
    return pa.concat_tables([exposures, outcomes])


def published_late(found: pa.Table, minutes: int) -> pa.Table:
    """Return the events as if all outcomes were published so much later than they happened."""
    delay = np.where(np.array(found["kind"].to_pylist()) == "outcome", minutes * MINUTE, 0)
    published = pa.array(found["event_time"].cast(pa.int64()).to_numpy() + delay).cast(TIMESTAMP)
    return found.set_column(found.column_names.index("record_time"), "record_time", published)
