"""A lab whose lake is on disk, and a judge of its dead letters."""

from pathlib import Path
from typing import cast

from contracts.flags import ContractBook
from operations.dead_letters.corrections import NO_CORRECTION, RecordCorrection
from operations.dead_letters.decisions import ReplayJudge
from pipeline.write.checkpoint import first_manifest
from runtime.settings import Settings
from sinks.committing.lineage import Lineage, open_lake
from sinks.committing.manifest import TopicState
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import TOPICS, Lab


def lab_on_disk(root: Path) -> Lab:
    storage = LocalStorage(root)
    open_lake(storage, lambda: "lake")
    return Lab(storage=storage)


def begin_at(lab: Lab, offset: int, partitions: int = 1) -> None:
    """Start the lake at this offset of each topic; it has no earlier records."""
    topics: dict[str, TopicState] = {
        kind: TopicState(
            name=topic,
            topic_id=topic,
            partitions=partitions,
            first_offset=offset,
            next_offset=offset,
            closed_offset=offset,
        )
        for topic, kind in TOPICS.items()
    }
    for number in range(partitions):
        manifest = first_manifest(partition=number, lake_id="lake", group="evidence", version="1", topics=topics)
        Lineage(lab.storage, number).commit(manifest)


def judge_of(lab: Lab, partitions: int = 1, correction: RecordCorrection = NO_CORRECTION) -> ReplayJudge:
    """Return a judge that uses the lab's lake and flag files as they are now."""
    root = cast("LocalStorage", lab.storage).root
    settings = Settings(lake=root, allowed_lateness="1h", max_future="52w")
    return ReplayJudge(settings, ContractBook(lab.contracts), partitions, correction)
