"""Compares the close with expected rows in files that are easy to review (see `records`)."""

import json
from typing import Final

import pyarrow as pa
import pytest

from contracts.flags import load_contract, read_contracts
from contracts.records import Record
from contracts.times import parse_time
from pipeline.join.open_events import CloseInput
from pipeline.validate.decoder import BatchDecoder
from sinks.committing.manifest import Horizon
from sinks.formats.segments import in_memory_segment, with_unit_hashes
from tests.support.join.chain import Chain, close_whole, published
from tests.support.join.comparing import differences
from tests.support.join.events import HOUR
from tests.support.join.golden_cases import CASES, EXAMPLE, GOLDEN, KINDS, PARTITION, expected, played
from tests.support.join.oracle import Oracle

_TABLES: Final = ("facts", "events", "unjoined")


@pytest.mark.parametrize("case", CASES)
def test_the_close_publishes_the_expected_rows(case: str) -> None:
    """From the bytes of the records to the rows of the tables."""
    assert not differences(expected(case), played(case, Chain), _TABLES)


@pytest.mark.parametrize("case", CASES)
def test_the_oracle_publishes_the_expected_rows(case: str) -> None:
    """The oracle checks the close in the property tests, so it is checked with the same files."""
    assert not differences(expected(case), played(case, Oracle), _TABLES)


def test_a_close_reads_the_batches_of_the_decoder() -> None:
    lines = [json.loads(line) for line in (GOLDEN / "cases/conversation/input.ndjson").read_text().splitlines()]
    contract = load_contract((GOLDEN.parent.parent / "examples" / EXAMPLE).read_text(), EXAMPLE)
    decoder = BatchDecoder(read_contracts({EXAMPLE: contract.text}), 1 << 20, HOUR)
    batches = []
    for line in lines[:2]:
        sent = parse_time(line["timestamp"]) // 1000
        record = Record(0, sent, 0, b"conv_98271", json.dumps(line["value"]).encode())
        batches.append(decoder.decode(KINDS[line["topic"]], line["topic"], [record], sent * 1000).events)
    given = CloseInput(
        partition=PARTITION,
        checkpoint=1,
        closed_through=None,
        watermark=parse_time(lines[2]["close"]),
        allowed_lateness=HOUR,
        horizons={contract.flag_key: Horizon(longest_window=contract.window_us)},
        contracts={contract.version: contract},
        old=[],
        new=[in_memory_segment(with_unit_hashes(pa.Table.from_batches([batch]))) for batch in batches],
        residue=[],
    )
    assert not differences(expected("conversation"), published(close_whole(given)), _TABLES)
