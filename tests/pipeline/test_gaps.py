"""Records that compaction deleted become one gap for as long as the loss continues."""

from runtime.kafka.fetch import FetchPart
from tests.support.pipeline.lab import HOUR, NOON, Lab, arrived, outcome


def test_a_loss_that_continues_extends_its_gap():
    lab = Lab()
    writer = lab.writer()
    for hour, deleted in enumerate([2, 3, 0, 1]):
        start = writer.partition.next_offsets["outcomes"]
        stop = start + deleted + 1
        part = FetchPart(start, stop, [arrived(stop - 1, outcome("u", 12 + hour))], stop, at_end=True, deleted=deleted)
        writer.partition.accept("outcomes", part, NOON + 9 * HOUR, 0)
        lab.checkpoint(writer, close=False)

    gaps = [(gap.first_offset, gap.next_offset, gap.records, gap.until) for gap in writer.base.gaps]
    assert gaps == [(0, 7, 5, NOON + HOUR), (8, 10, 1, NOON + 3 * HOUR)]
