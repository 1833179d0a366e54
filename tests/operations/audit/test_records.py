"""The audit decodes records as the worker did: with the contracts in force at their offsets."""

from typing import Final

import pytest

from contracts.flags import Contract, load_contract
from contracts.records import Record
from operations.audit.topics import RecordReader
from sinks.committing.manifest import ContractUse
from tests.support.lake.rows import manifest, topic
from tests.support.pipeline.records import CONTRACT, EXAMPLE, NOON, value_of

TIME: Final = "2026-06-07T10:15:30Z"
RENAMED: Final = load_contract(EXAMPLE.replace("key: support_answer_model_route\n", "key: renamed\n", 1), "f.yaml")
WITH_MORE: Final = load_contract(EXAMPLE.replace("  variations:\n", "  variations:\n    other: {}\n"), "f.yaml")


def reader(*uses: tuple[Contract, int, int], partitions: int = 1) -> RecordReader:
    """Return a reader of outcomes, with each contract in force from its first to its last offset."""
    contracts = {each.version: ContractUse(flag_key=each.flag_key, offsets={"outcomes": (a, b)}) for each, a, b in uses}
    read = manifest(partition=0, topics={"outcome": topic("outcomes", partitions=partitions)}, contracts=contracts)
    return RecordReader("outcome", read, {each.version: each for each, _, _ in uses})


def records(*offsets: int, **fields: object) -> list[Record]:
    value = value_of("outcome", timestamp=TIME, **fields)
    return [Record(offset, NOON // 1000, 0, None, value) for offset in offsets]


def test_a_record_is_read_with_the_contract_in_force_at_its_offset() -> None:
    events, refused, *_ = reader((CONTRACT, 0, 4), (WITH_MORE, 6, 9)).read(records(3, 4, 5, 6, 10))
    assert events["offset"].to_pylist() == [3, 4, 6]
    assert events["contract_version"].to_pylist() == [CONTRACT.version, CONTRACT.version, WITH_MORE.version]
    assert refused == {5: "unknown_flag", 10: "unknown_flag"}


def test_a_flag_may_be_renamed_and_keep_its_experiment() -> None:
    by_experiment = {"flagKey": ..., "experimentKey": CONTRACT.experiment_key}
    events, *_ = reader((CONTRACT, 0, 4), (RENAMED, 5, 9)).read(records(4, 5, **by_experiment))
    assert events["flag_key"].to_pylist() == [CONTRACT.flag_key, "renamed"]


@pytest.mark.parametrize("older", [CONTRACT, RENAMED, WITH_MORE])
def test_alternating_contract_versions_are_both_in_force(older: Contract) -> None:
    """Happens while workers with the old and the new flag file take the partition from each other."""
    newer = load_contract(EXAMPLE + "# changed\n", "f.yaml")
    events, refused, *_ = reader((older, 0, 9), (newer, 4, 12)).read(records(5, flagKey=older.flag_key))
    assert events["flag_key"].to_pylist() == [older.flag_key]
    assert not refused


def test_an_event_without_a_flag_is_accepted_in_any_partition() -> None:
    alone = {"flagKey": ..., "variation": ...}
    some = [record for place in range(12) for record in records(place, unitId=f"conv_{place}", **alone)]
    events, refused, once_refused, unit_events = reader(partitions=12).read(some)
    assert (len(events), refused, once_refused, len(unit_events)) == (0, {}, {*range(12)}, 12)


def test_a_record_in_the_wrong_partition_is_rerouted_unless_it_is_already_a_copy() -> None:
    read = reader((CONTRACT, 0, 99), partitions=12)
    some = [record for place in range(12) for record in records(place, unitId=f"conv_{place}")]
    events, refused, *_ = read.read(some)
    assert {*refused.values()} == {"rerouted"}
    assert len(events) + len(refused) == len(some)
    copies = [record._replace(headers=(("evidence.origin", b"outcomes/1/2"),)) for record in some]
    assert read.read(copies)[1] == dict.fromkeys(refused, "misplaced")
