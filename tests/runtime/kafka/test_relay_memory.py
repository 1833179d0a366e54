"""Records between a relay's last position and its next start are lost."""

import pytest

from runtime.kafka.relay_memory import Dismissed, Retired, Skipped, Stopped, follow_notes
from sinks.relay_losses import LostEvent, RelayMemory, SourcePosition

AT_100 = RelayMemory(positions=[SourcePosition("calls", 0, 100)])


def skipped(offset, partition=0):
    return Skipped("calls", partition, offset, 0, (LostEvent(),))


@pytest.mark.parametrize(
    ("notes", "lost"),
    [
        ([skipped(340)], [240]),
        ([skipped(340), skipped(340)], [240]),
        ([skipped(100)], []),
        ([skipped(40)], []),
        ([skipped(340, partition=1)], []),
        ([Stopped(SourcePosition("calls", 0, 300)), skipped(340)], [40]),
        ([Retired(), skipped(340)], []),
        ([skipped(340), Retired()], [240]),
    ],
)
def test_only_records_after_a_known_position_are_lost(notes, lost):
    _, expired = follow_notes(AT_100, notes)
    assert [letter.records for letter in expired] == lost


def test_a_dismissal_hides_only_earlier_losses():
    _, expired = follow_notes(AT_100, [skipped(200), Dismissed({}), skipped(300)])
    assert [letter.is_dismissed for letter in expired] == [True, False]
