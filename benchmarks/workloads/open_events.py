"""Generates open events of the example flag, as a worker holds them between checkpoints."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.workloads.stream import EXAMPLE, unit_name
from contracts.durations import HOUR
from contracts.flags import Contract, read_contracts
from contracts.wire.columns import EVENT, TIMESTAMP
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.formats.segments import with_unit_hashes

[CONTRACT] = read_contracts(EXAMPLE)
START: Final = 1_780_833_600_000_000  # µs, while the experiment runs
METRICS: Final = ["resolvedWithoutEscalation", "humanCorrection", "latencyMs", "estimatedCost"]
TOPICS: Final = {"exposure": "exposures", "outcome": "outcomes", "guardrail": "guardrails"}
EVENT_NAMES: Final = {
    "exposure": "ai_model_route_exposure",
    "outcome": "support_conversation_outcome",
    "guardrail": "support_guardrail",
}
_EVENTS_PER_FETCH: Final = 5_000
_ATTRIBUTES: Final = pa.array(
    [{"locale": locale, "plan": plan} for locale in ("en", "de", "fr") for plan in ("free", "team", "enterprise")],
    EVENT.field("attributes").type,
)

Numbers = np.ndarray[Any, np.dtype[np.int64]]


def open_events(units: Numbers, exposed: Numbers, offsets: dict[str, int]) -> pa.Table:
    """Make an exposure and an outcome for each unit, and a guardrail for every fifth.

    `exposed` are the times of the exposures in µs; the other events follow within an hour. `offsets` has the next
    offset of each topic, and is updated.
    """
    rng = np.random.default_rng(int(units[0]))
    later = exposed + rng.integers(0, HOUR, len(units))
    some = rng.random(len(units)) < 0.2
    return pa.concat_tables(
        [
            rows("exposure", units, exposed, [], offsets),
            rows("outcome", units, later, METRICS, offsets),
            rows("guardrail", units[some], later[some], ["value"], offsets),
        ]
    )


def rows(kind: str, units: Numbers, at: Numbers, values: Sequence[str], offsets: dict[str, int]) -> pa.Table:
    """Make one event for each unit, with random numbers for the fields `values`."""
    count, rng, topic = len(units), np.random.default_rng(1), TOPICS[kind]
    names = pa.array([unit_name(unit) for unit in units.tolist()])
    variation = pa.array(units % 2, pa.int32())
    more: dict[str, object] = {
        "assignment_unit": "conversation",
        "model_route": pa.DictionaryArray.from_arrays(variation, pa.array(["support_model_a", "support_model_b"])),
        "prompt_version": "support_v3",
        "retrieval_profile": "baseline",
        "fallback_used": False,
        "attributes": _ATTRIBUTES.take(units // 2 % len(_ATTRIBUTES)),
    }
    if kind != "exposure":
        places, keys = pa.array(np.arange(count + 1) * len(values), pa.int32()), pa.array(list(values) * count)
        more = {"values": pa.MapArray.from_arrays(places, keys, pa.array(rng.random(count * len(values))))}
    offsets[topic] += count
    return with_unit_hashes(
        event_table(
            EVENT,
            at,
            kind=kind,
            topic=topic,
            offset=pa.array(np.arange(count) + offsets[topic] - count),
            record_time=pa.array(at),
            flag_key=CONTRACT.flag_key,
            unit_id=names,
            variation=pa.DictionaryArray.from_arrays(variation, pa.array(["control", "candidate"])),
            event=EVENT_NAMES[kind],
            contract_version=CONTRACT.version,
            value=_values(kind, names, pa.array(at, TIMESTAMP)),
            key=names,
            checksum=pa.array(rng.integers(0, 2**31, count)),
            **more,
        )
    )


def event_table(schema: pa.Schema, at: Numbers, **columns: object) -> pa.Table:
    """Return events of these times (µs); other columns are arrays, or the value of all events. The rest is null."""
    arrays = []
    for field in schema:
        values = pa.array(at) if field.name == "event_time" else columns.get(field.name)
        if values is None:
            arrays.append(pa.nulls(len(at), field.type))
        elif isinstance(values, pa.Array):
            arrays.append(values.cast(field.type))
        elif pa.types.is_dictionary(field.type):
            codes = pa.array(np.zeros(len(at), np.int32))
            arrays.append(pa.DictionaryArray.from_arrays(codes, pa.array([values])))
        else:
            arrays.append(pa.repeat(pa.scalar(values, field.type), len(at)))
    return pa.table(arrays, schema=schema)


def as_buffer(
    events: pa.Table, before: Mapping[str, int], after: Mapping[str, int], watermark: int, contract: Contract = CONTRACT
) -> PartitionBuffer:
    """Return the buffer of a partition that has read these events. `before` and `after` are next offsets by topic."""
    offset_ranges = {topic: (before[topic], after[topic] - 1) for topic in after if after[topic] > before[topic]}
    return PartitionBuffer(
        next_offsets=dict(after),
        watermark=watermark,
        events=events.to_batches(max_chunksize=_EVENTS_PER_FETCH),
        rows=len(events),
        versions={contract.version: offset_ranges} if offset_ranges else {},
    )


def _values(kind: str, names: pa.Array, times: pa.Array) -> pa.Array:
    """Return record values of 250 bytes, each with its own unit and time."""
    start = f'{{"event":"{EVENT_NAMES[kind]}","flagKey":"{CONTRACT.flag_key}","unitId":"'
    end = '","more":"' + "x" * (250 - len(start) - 60) + '"}'
    stamps = pc.strftime(times, format="%Y-%m-%dT%H:%M:%SZ")
    return pc.binary_join_element_wise(start, names, '","timestamp":"', stamps, end, "").cast(pa.binary())
