"""Decodes single records, and checks that the decoder and the validator agree."""

import json
from collections.abc import Sequence
from typing import Any, Final

import pyarrow as pa

from contracts.durations import HOUR
from contracts.flags import ContractBook
from contracts.wire.columns import EVENT, Kind
from pipeline.validate.decoder import BatchDecoder, DecodedBatch, Record, RecordRefusal
from tests.support.pipeline.records import BOOK, NOON

MAX_FUTURE: Final = HOUR // 6


def decode(kind: Kind, *records: Record, book: ContractBook = BOOK, now: int = NOON) -> DecodedBatch:
    """Decode with a new decoder and check the result with `check`."""
    decoded = BatchDecoder(book, 1 << 20, MAX_FUTURE).decode(kind, kind + "s", records, now)
    check(decoded, records)
    return decoded


def check(decoded: DecodedBatch, records: Sequence[Record]) -> None:
    """Check that each record has one fate and that the columns match their schema."""
    all_offsets = [refusal.record.offset for refusal in decoded.refused]
    for events in (decoded.events, decoded.unit_events):
        events.validate(full=True)
        assert events.schema.equals(EVENT)
        offsets = events["offset"].to_pylist()
        assert offsets == sorted(offsets)
        all_offsets += offsets
        for field, column in zip(EVENT, events.columns, strict=True):
            assert field.nullable or column.null_count == 0
            if pa.types.is_dictionary(field.type):
                assert len(column.dictionary.unique()) == len(column.dictionary)
    assert sorted(all_offsets) == [each.offset for each in records]
    for refusal in decoded.refused:
        problems = json.loads(refusal.details)
        assert problems
        assert all(problem.keys() == {"type", "loc", "msg"} for problem in problems)
        assert "\n" not in refusal.message
        assert len(refusal.details) < 32_768


def row(decoded: DecodedBatch) -> dict[str, Any]:
    """Return the only row, maps as dicts and times in µs."""
    assert decoded.refused == ()
    only: dict[str, Any]
    (only,) = decoded.events.to_pylist()
    for name in ("record_time", "event_time"):
        only[name] = decoded.events[name].view(pa.int64())[0].as_py()
    return only | {name: dict(only[name]) for name in ("values", "attributes") if only[name] is not None}


def refusal(decoded: DecodedBatch) -> RecordRefusal:
    """Return the only refusal."""
    (only,) = decoded.refused
    assert decoded.events.num_rows == 0
    return only
