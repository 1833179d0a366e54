"""A number beyond the limit and an unreadable `cancelled` are dead letters, on every path through the decoder."""

import json

import pytest

from contracts.flags import read_contracts
from contracts.wire.limits import MAX_NUMBER
from pipeline.validate.decoder import BatchDecoder
from tests.support.pipeline.lab import FLAG, HOUR, NOON, arrived, exposure, outcome

COST = "    spent: {event: done, field: spent, kind: mean, aggregate: sum, window: 1h, goal: decrease}\n"
BOOK = read_contracts({"route.yaml": FLAG + COST})
CHECK = {"guardrail": "unsafe", "severity": "info"}


def refused_fields(kind, usual, unusual, **options):
    """Decode the unusual record first, and again after usual records have taught the fast readers."""
    build = exposure if kind == "exposure" else outcome
    records = [arrived(offset, build("u", 12, **fields)) for offset, fields in enumerate([unusual, usual] * 3)]
    decoder = BatchDecoder(BOOK, 1 << 20, HOUR, **options)
    batch = decoder.decode(kind, kind, records, NOON)
    assert len(batch.events) + len(batch.refused) == len(records)
    return {refusal.record.offset: json.loads(refusal.details)[0]["loc"] for refusal in batch.refused}


@pytest.mark.parametrize(
    ("kind", "usual", "unusual"),
    [
        ("outcome", {"spent": 1.0}, {"spent": 1e200}),
        ("outcome", {"spent": 1.0}, {"spent": -2 * MAX_NUMBER}),
        ("outcome", {"spent": "1"}, {"spent": "1E+200"}),
        ("outcome", {"unread": 1}, {"unread": 10**60}),
        ("guardrail", CHECK | {"value": 1.0}, {"value": 1e200}),
        ("guardrail", CHECK | {"value": "1"}, {"value": "1e200"}),
        ("exposure", {"cancelled": "yes"}, {"cancelled": "timeout"}),
    ],
)
def test_only_the_unusual_record_is_refused_and_the_audit_reads_it(kind, usual, unusual):
    assert refused_fields(kind, usual, usual | unusual) == {offset: [*unusual] for offset in (0, 2, 4)}
    assert refused_fields(kind, usual, usual | unusual, is_lenient=True) == {}


@pytest.mark.parametrize(
    "fields",
    [
        {"spent": MAX_NUMBER},
        {"finishedAt": NOON * 1000},
        {"orderId": 2**128 - 1},
        {"trace_id": 2**255},
        {"commit": "12e0345"},
        {"commit": "123e200"},
    ],
)
def test_times_and_ids_are_accepted(fields):
    assert refused_fields("outcome", dict.fromkeys(fields, 1), fields) == {}
