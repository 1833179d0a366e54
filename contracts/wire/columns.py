"""The columns of decoded events: the decoder returns them, segments store them, and the close reads them.

A row is a valid record in its right partition. The partition number is not a column, because a table of events always
belongs to one partition of the three copartitioned topics.
"""

from typing import Final

import pyarrow as pa

from contracts.wire.kinds import KINDS as KINDS  # noqa: PLC0414 - most users of the columns need these too
from contracts.wire.kinds import Kind as Kind  # noqa: PLC0414

TIMESTAMP: Final = pa.timestamp("us", tz="UTC")

_DICTIONARY: Final = pa.dictionary(pa.int32(), pa.string())

NUMBERS: Final = pa.map_(_DICTIONARY, pa.float64())
"""The type of a map from names to numbers."""

EVENT: Final = pa.schema(
    [
        # the record's position in Kafka
        pa.field("kind", _DICTIONARY, nullable=False),  # one of KINDS
        pa.field("topic", _DICTIONARY, nullable=False),
        pa.field("offset", pa.int64(), nullable=False),
        pa.field("record_time", TIMESTAMP, nullable=False),  # Kafka's timestamp, in whole milliseconds
        # the columns that the join uses
        pa.field("event_time", TIMESTAMP, nullable=False),
        pa.field("flag_key", _DICTIONARY, nullable=False),
        pa.field("unit_id", pa.string(), nullable=False),
        pa.field("variation", _DICTIONARY, nullable=False),
        pa.field("event", _DICTIONARY, nullable=False),
        pa.field("event_id", pa.string()),
        pa.field("contract_version", _DICTIONARY, nullable=False),
        pa.field("attributes", pa.map_(pa.string(), pa.string())),
        pa.field("segments", pa.list_(pa.string())),
        # exposures: what really ran
        pa.field("assignment_unit", _DICTIONARY),
        pa.field("model_route", _DICTIONARY),
        pa.field("prompt_version", _DICTIONARY),
        pa.field("retrieval_profile", _DICTIONARY),
        pa.field("fallback_used", pa.bool_()),
        pa.field("failed", pa.bool_()),
        # outcomes: every number and boolean by its wire name; guardrails: {"value": …}
        pa.field("values", NUMBERS),
        # guardrails
        pa.field("guardrail", _DICTIONARY),
        pa.field("severity", _DICTIONARY),
        pa.field("confirmed", pa.bool_()),
        # the record as it was published, for dead letters
        pa.field("value", pa.binary(), nullable=False),
        pa.field("key", pa.binary()),
        pa.field("headers", pa.list_(pa.struct([("key", pa.string()), ("value", pa.binary())]))),
        pa.field("trace_id", pa.string()),
        pa.field("cancelled", pa.bool_()),  # exposures
        # The signed CRC-32 of `value`; `pipeline/validate/identity.py` has the exceptions. For events without an ID,
        # the checksum and the event time identify duplicates.
        pa.field("checksum", pa.int32()),
        # Where the event was read, if it was carried over from an earlier generation; null for other events.
        pa.field("origin_generation", pa.int32()),
        pa.field("origin_partition", pa.int32()),
        pa.field("settings", _DICTIONARY),  # exposures: a JSON object of texts
        pa.field("user_request_id", pa.string()),  # only those of exposures group attempts into requests
        pa.field("error_type", pa.string()),  # exposures
        pa.field("listed_calls", pa.string()),  # outcomes: `evidence.calls`, as JSON
    ]
)


def plain_schema(schema: pa.Schema) -> pa.Schema:
    """Return the schema with strings in place of dictionary codes, as in the lake's tables."""
    return pa.schema([field.with_type(plain_type(field.type)) for field in schema], metadata=schema.metadata)


def plain_type(kind: pa.DataType) -> pa.DataType:
    """Return the type with strings in place of dictionary codes, also in the keys of a map."""
    if pa.types.is_map(kind):
        return pa.map_(plain_type(kind.key_type), kind.item_type)
    return pa.string() if kind == _DICTIONARY else kind
