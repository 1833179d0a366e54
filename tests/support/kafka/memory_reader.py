"""Topics in memory, read as those of a cluster."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from contracts.records import Record
from runtime.kafka.topic_reader import OffsetSpan


@dataclass(slots=True)
class MemoryReader:
    """Topics in memory, by name and partition; the double for tests. A topic's ID is its name."""

    logs: dict[str, dict[int, list[Record]]]
    first: dict[tuple[str, int], int] = field(default_factory=dict)
    batch: int = 100

    def topic_id(self, topic: str) -> str | None:
        return topic if topic in self.logs else None

    def spans(self, topic: str) -> Mapping[int, OffsetSpan]:
        return {
            partition: OffsetSpan(self.first.get((topic, partition), 0), log[-1].offset + 1 if log else 0)
            for partition, log in self.logs.get(topic, {}).items()
        }

    def read(self, spans: Mapping[tuple[str, int], OffsetSpan]) -> Iterator[tuple[str, int, Sequence[Record]]]:
        for (topic, partition), (first, end) in spans.items():
            records = [record for record in self.logs[topic][partition] if first <= record.offset < end]
            for start in range(0, len(records), self.batch):
                yield topic, partition, records[start : start + self.batch]
