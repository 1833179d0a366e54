"""Which units are forgotten, and which partitions may still have more of them."""

from pathlib import Path

from contracts.records import TopicOffsets
from operations.forget.external_data import unread_partitions
from operations.forget.subjects import units_with_attributes
from sinks.storage import LocalStorage
from tests.support.lake.compacting import copy_lake
from tests.support.lake.rows import manifest, topic
from tests.support.pipeline.lab import Lab, exposure


def test_units_are_found_by_attribute_in_facts_open_events_and_late_records(tmp_path: Path) -> None:
    lab = Lab()
    writer = lab.writer()
    for hour, unit in ((0, "closed"), (70, "open"), (1, "late")):
        lab.publish("exposures", exposure(unit, hour, attributes={"customer": "c1"}), exposure(f"{unit}-2", hour))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
    lab.publish("exposures", exposure("other", 71, attributes={"customer": "c2", "friend": "c1"}))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    copy_lake(lab.storage, LocalStorage(tmp_path))
    assert {row["unit_id"] for row in lab.rows("unjoined")} == {"late", "late-2"}
    assert units_with_attributes(str(tmp_path), {("customer", "c1")}) == {
        ("closed", "c1"),
        ("open", "c1"),
        ("late", "c1"),
    }


def test_a_partition_is_unread_until_its_manifest_reaches_the_end_of_each_topic() -> None:
    ends = {
        name: TopicOffsets(f"id of {name}", 3, first={1: 0, 2: 5, 3: 0}, end={1: 7, 2: 5, 3: 9}) for name in ("a", "b")
    }
    read = {"exposure": topic("a", next_offset=9), "outcome": topic("b", next_offset=8)}
    assert unread_partitions([manifest(partition=3, topics=read)], ends) == [1, 3]
    read["outcome"] = topic("b", next_offset=9)
    assert unread_partitions([manifest(partition=3, topics=read)], ends) == [1]
