"""The kernel's two forms of the rule for copies, on arrays and in SQL, equal a plain model."""

import duckdb
import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from contracts.wire.columns import NUMBERS, TIMESTAMP
from contracts.wire.markers import VERSION_MARKER
from unit_metrics.kernel.duplicates import (
    COPY_KEY_SQL,
    PLAIN_CHECKSUM_SQL,
    UNIT_EVENT_ORDER_SQL,
    Copies,
    hash_copies,
    hash_positions,
    rank_versions,
    read_positions,
)

EVENTS = st.lists(
    st.fixed_dictionaries(
        {
            "kind": st.sampled_from(["outcome", "guardrail"]),
            "event": st.sampled_from("ab"),
            "guardrail": st.sampled_from([None, None, "g"]),
            "event_id": st.sampled_from([None, "x", "x", "y"]),
            "event_time": st.integers(0, 1),
            "checksum": st.integers(-1, 1),
            "generation": st.integers(1, 2),
            "version": st.sampled_from([None, None, 0.0, 2.0]),
        }
    ),
    min_size=10,
    max_size=60,
)


def counted_in_model(events):
    def key(event):
        if event["event_id"] is None:
            return event["kind"], event["event_time"], event["checksum"]
        return event["kind"], event["event"], event["guardrail"], event["event_id"]

    def order(event):
        version = -1 if event["version"] is None else event["version"]
        return -version, event["event_time"], event["checksum"], event["generation"], event["offset"]

    return sorted({key(event): event["offset"] for event in sorted(events, key=order, reverse=True)}.values())


@given(EVENTS)
def test_arrays_and_sql_count_the_same_copies(drawn):
    events = [event | {"offset": offset} for offset, event in enumerate(drawn)]
    columns = {name: [event[name] for event in events] for name in events[0]}
    maps = [[] if version is None else [(VERSION_MARKER, version)] for version in columns["version"]]
    texts = {name: pa.array(columns[name], pa.string()) for name in ("guardrail", "event_id")}
    rows = pa.table(columns | texts | {"event_time": pa.array(columns["event_time"], TIMESTAMP)})
    rows = rows.append_column("values", pa.array(maps, pa.map_(pa.string(), NUMBERS.item_type)))

    version = rank_versions(np.array(columns["version"], float))
    time, checksum = np.array([columns["event_time"], columns["checksum"]])
    copies = Copies(hash_copies(rows), version, time, checksum, read_positions(rows), np.ones(len(rows), bool))
    first = f"row_number() OVER (PARTITION BY {COPY_KEY_SQL} ORDER BY {UNIT_EVENT_ORDER_SQL}) = 1"
    in_sql = duckdb.sql(f'FROM rows SELECT "offset" QUALIFY {first} ORDER BY 1').fetchnumpy()["offset"]
    assert np.flatnonzero(~copies.find_duplicates()).tolist() == in_sql.tolist() == counted_in_model(events)


@given(st.integers(-(2**31), 2**31 - 1), st.integers(0, 999), st.integers(0, 2**47))
def test_sql_takes_the_position_out_of_a_checksum(plain, partition, offset):
    checksum = plain ^ int(hash_positions(np.array([partition]), np.array([offset]))[0])
    row = f'SELECT {checksum}::BIGINT::INTEGER AS checksum, {partition} AS partition, {offset} AS "offset"'
    assert duckdb.sql(f"FROM ({row}) SELECT {PLAIN_CHECKSUM_SQL}").fetchall() == [(plain % 2**32,)]
