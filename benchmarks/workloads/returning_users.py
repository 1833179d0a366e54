"""Generates the lake of a chat product that assigns by user, and whose users return.

Over 14 days, each user is active on 40% of the days, with 1 to 7 calls a day. Each call has an exposure and an outcome,
which makes 45 events per user. The candidate solves 62% of calls, control 60%.
"""

from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.workloads.chat import FLAG
from benchmarks.workloads.open_events import START, TOPICS, Numbers, as_buffer, event_table
from contracts.durations import DAY, Duration
from contracts.flags import load_contract
from contracts.wire.columns import EVENT
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.partitioners import murmur2_partition
from operations.local_worker import LocalWorker
from sinks.committing.lineage import newest_manifests, open_lake
from sinks.formats.segments import with_unit_hashes
from sinks.storage import open_storage
from tests.support.pipeline.lab import Lab

CONTRACT: Final = load_contract(FLAG, "chat.yaml")

_DAYS: Final = 14
_CALLS_PER_CHECKPOINT: Final = 150_000
_ANSWER_TIME: Final = 2_000_000  # µs
_ATTRIBUTES: Final = pa.array(
    [{"plan": f"plan{plan}", "locale": f"l{locale}"} for locale in range(5) for plan in range(3)],
    EVENT.field("attributes").type,
)


def fill_with_users(lake: Path, users: int, partitions: int, active_share: float = 0.4) -> None:
    """Write the lake through real checkpoints, one partition after the other. A share of users is active each day."""
    storage = open_storage(str(lake))
    open_lake(storage, lambda: "lake")
    everyone = np.arange(users)
    partition_of_user = murmur2_partition(_user_ids(everyone).to_pylist(), partitions)
    for partition in range(partitions):
        writer = Lab(contracts=(CONTRACT,), partition=partition, partitions=partitions).writer(storage)
        _fill_partition(
            writer, everyone[partition_of_user == partition], active_share, np.random.default_rng(partition)
        )


def add_calls(lake: Path, users: int, calls: int, duration: Duration, *, has_trouble: bool = False) -> None:
    """Add the calls of random users after the newest event, with one checkpoint and close in each partition.

    With `has_trouble`, all of control's calls fail, and each partition gets a changed copy and a correction.
    """
    storage = open_storage(str(lake))
    manifests = newest_manifests(storage)
    since = max(segment.max_event_time for manifest in manifests for segment in manifest.segments)
    rng = np.random.default_rng(since)
    callers = rng.integers(0, users, calls)
    times = since + np.sort(rng.integers(0, duration, calls))
    partition_of_call = murmur2_partition(_user_ids(callers).to_pylist(), len(manifests))
    for manifest in manifests:
        lab = Lab(contracts=(CONTRACT,), partition=manifest.partition, partitions=len(manifests))
        is_own = partition_of_call == manifest.partition
        offsets = manifest.next_offsets
        events = _events(callers[is_own], times[is_own], offsets, rng)
        if has_trouble:
            events = _with_trouble(events, offsets)
        lab.writer(storage).commit(as_buffer(events, manifest.next_offsets, offsets, int(times[-1]), CONTRACT), "due")


def _fill_partition(writer: LocalWorker, users: Numbers, active_share: float, rng: np.random.Generator) -> None:
    """Write the calls of a partition's users, with a close at the end of each day."""
    offsets = dict.fromkeys(TOPICS.values(), 0)
    for day in range(_DAYS):
        active = users[rng.random(len(users)) < active_share]
        callers = rng.permutation(np.repeat(active, rng.integers(1, 8, len(active))))
        times = START + day * DAY + np.sort(rng.integers(0, DAY - _ANSWER_TIME, len(callers)))
        for first in range(0, len(callers), _CALLS_PER_CHECKPOINT):
            part = slice(first, first + _CALLS_PER_CHECKPOINT)
            before = dict(offsets)
            events = _events(callers[part], times[part], offsets, rng)
            unsaved = as_buffer(events, before, offsets, int(times[part][-1]), CONTRACT)
            closes = part.stop >= len(callers)
            writer.commit(unsaved, "due" if closes else "nothing")


def _with_trouble(events: pa.Table, offsets: dict[str, int]) -> pa.Table:
    """Let control's calls fail. Give the last two outcomes IDs, and add a changed copy and a correction."""

    def replaced(rows: pa.Table, **columns: object) -> pa.Table:
        return pa.table({name: columns.get(name, rows[name]) for name in rows.column_names}, rows.schema)

    is_control = pc.equal(events["variation"].cast(pa.string()), "control")
    events = replaced(events, failed=pc.if_else(events["model_route"].is_valid(), is_control, None))
    originals = replaced(events[-2:], event_id=["copied", "corrected"])
    other_values = dict(events["values"][-3].as_py())
    values = [other_values, other_values | {VERSION_MARKER: 2}]
    offset = offsets[TOPICS["outcome"]]
    offsets[TOPICS["outcome"]] += 2
    changed = replaced(originals, offset=[offset, offset + 1], values=values, checksum=[0, 0])
    return pa.concat_tables([events[:-2], originals, changed])


def _user_ids(users: Numbers) -> pa.Array:
    return pc.binary_join_element_wise("user_", pc.utf8_lpad(pa.array(users).cast(pa.string()), 8, "0"), "")


def _events(users: Numbers, times: Numbers, offsets: dict[str, int], rng: np.random.Generator) -> pa.Table:
    """Make the exposure and the outcome of each call, and advance `offsets`."""
    count = len(users)
    names = _user_ids(users)
    variation = pa.array(users % 2, pa.int32())

    def rows(kind: str, at: Numbers, **columns: object) -> pa.Table:
        topic = TOPICS[kind]
        offsets[topic] += count
        table = event_table(
            EVENT,
            at,
            kind=kind,
            topic=topic,
            offset=pa.array(np.arange(offsets[topic] - count, offsets[topic])),
            record_time=pa.array(at),
            flag_key=CONTRACT.flag_key,
            unit_id=names,
            variation=pa.DictionaryArray.from_arrays(variation, pa.array(["control", "candidate"])),
            contract_version=CONTRACT.version,
            value=pa.array(at).cast(pa.string()),
            checksum=pa.array(rng.integers(0, 2**31, count)),
            **columns,
        )
        return with_unit_hashes(table)

    exposures = rows(
        "exposure",
        times,
        event="exposed",
        assignment_unit="user",
        model_route=pa.DictionaryArray.from_arrays(variation, pa.array(["a", "b"])),
        prompt_version="p1",
        retrieval_profile="r1",
        fallback_used=False,
        attributes=_ATTRIBUTES.take(users // 2 % len(_ATTRIBUTES)),
    )
    solved = rng.random(count) < 0.6 + 0.02 * (users % 2)
    numbers = np.column_stack([solved, rng.lognormal(-5, 0.8, count).round(6), rng.lognormal(7, 0.5, count).round()])
    keys = pa.array(["solved", "cost", "latencyMs"]).take(np.tile(np.arange(3), count))
    values = pa.MapArray.from_arrays(pa.array(np.arange(count + 1) * 3, pa.int32()), keys, pa.array(numbers.ravel()))
    return pa.concat_tables([exposures, rows("outcome", times + _ANSWER_TIME, event="answer", values=values)])
