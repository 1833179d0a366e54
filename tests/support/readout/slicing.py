"""Makes a small lake take the path of a large one: many parts, slices and blocks, and tasks that travel as pickles."""

import json
import pickle
from contextlib import nullcontext

from contracts.wire.partitioners import murmur2_partition
from tests.support.pipeline.lab import Lab
from tests.support.readout.releases import Play


def slice_finely(monkeypatch, calls_per_slice=1_500):
    """Lower all size limits of tasks. A lake of 3,000 calls then has a part per partition, and blocks in files."""
    monkeypatch.setattr("unit_metrics.tasks.reader.ROWS_PER_PART", 1)
    monkeypatch.setattr("unit_metrics.lake.records.SMALL_FILE_ROWS", calls_per_slice // 50)
    monkeypatch.setattr("unit_metrics.lake.records.MAX_SMALL_FILES", 1)
    monkeypatch.setattr("unit_metrics.tasks.scratch._MAX_BYTES_IN_MEMORY", 0)
    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.CALLS_PER_SLICE", calls_per_slice)
    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.CALLS_PER_CHUNK", calls_per_slice // 5)
    monkeypatch.setattr("unit_metrics.entries.entries.ENTRIES_PER_BLOCK", calls_per_slice // 5)


class PartitionedPlay(Play):
    """A release whose topics have several partitions."""

    def __init__(self, root, partitions=3, **fields):
        self.labs = [Lab(lateness=0, partition=number, partitions=partitions) for number in range(partitions)]
        super().__init__(root, **fields)

    def work(self, *, close=True):
        for topic, values in self.lab.logs.items():
            units = [json.loads(value)["unitId"] for value in values]
            for partition, value in zip(murmur2_partition(units, len(self.labs)), values, strict=True):
                self.labs[partition].publish(topic, value)
            values.clear()

        for lab in self.labs:
            lab.contracts = self.lab.contracts
            writer = lab.writer(self.storage)
            for topic, log in lab.logs.items():
                lab.read(writer, topic, most=len(log) + 1, at_end=True)
            lab.checkpoint(writer, close=close)


class PicklingEngine:
    """Copies tasks and their results by pickling, as an engine with several machines does. It can be opened again."""

    def __init__(self):
        self.slice_counts = []
        self.largest_result = 0

    def __call__(self):
        return nullcontext(self)

    def run(self, function, inputs):
        for result in map(_copy(function), _copy(inputs)):
            self.largest_result = max(self.largest_result, len(pickle.dumps(result)))
            yield _copy(result)

    def keep(self, function, inputs):
        self.slice_counts.append(len(inputs))
        return [[*blocks] for blocks in map(_copy(function), _copy(inputs))]


def _copy(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - our own
