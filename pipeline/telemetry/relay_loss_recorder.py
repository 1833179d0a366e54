"""Records counts of the relay's dead letters in the lake.

A worker does this, because relays do not use the lake and readouts do not use Kafka.
"""

import logging
from collections.abc import Iterator, Mapping
from itertools import chain

import msgspec

from contracts.durations import HOUR
from contracts.errors import EvidenceError
from runtime.kafka.ranges import read_ranges
from runtime.kafka.relay_progress import SettledOffsets, relay_dead_letter_topic
from runtime.kafka.topics import await_brokers, offsets_of
from runtime.settings import Settings
from sinks.relay_losses import RelayLetter, RelayLosses, merge_letters, read_relay_losses, write_relay_losses
from sinks.storage import Storage

log = logging.getLogger(__name__)


class RelayLossRecorder:
    """Keeps the lake's counts of the relay's dead letters up to date. Accesses the lake only if they have changed."""

    def __init__(self, settings: Settings, storage: Storage) -> None:
        self._settings = settings
        self._storage = storage
        self._losses: RelayLosses | None = None
        self._retried: dict[int, int] | None = None
        self._warning = ""

    def update(self, sources: set[str], *, is_last: bool) -> None:
        """Count the relay's new dead letters. A failure is logged once, and the next call tries again."""
        if is_last:  # the final checkpoint is done, so there is no need to wait for retried events
            self._retried = None
        try:
            self._update(sources)
        except EvidenceError as error:
            if str(error) != self._warning:
                self._warning = str(error)
                log.warning("cannot count the relay's newest dead letters for readouts: %s", error)

    def _update(self, sources: set[str]) -> None:
        retried, dismissed = SettledOffsets.read(self._settings)
        ends = _end_offsets(self._settings)
        # After dead letters were retried, keep counting them as lost until the next call. That gives the retried events
        # time to reach the lake.
        earlier = self._retried
        self._retried = retried
        if earlier is not None and earlier != retried:
            return
        if (
            self._losses
            and (self._losses.retried, self._losses.dismissed, self._losses.ends) == (retried, dismissed, ends)
            and sources <= self._losses.sources
        ):
            return

        stored = read_relay_losses(self._storage) or RelayLosses()
        if stored.retried != retried or any(ends.get(n, 0) < end for n, end in stored.ends.items()):
            stored = RelayLosses((), retried, retried, stored.sources)
        if dismissed != stored.dismissed:
            stored = self._with_dismissal(stored, dismissed)
        letters = chain(stored.letters, read_letters(self._settings, stored.ends, ends))
        losses = RelayLosses(merge_letters(letters, _group_of), retried, ends, stored.sources | sources, dismissed)
        write_relay_losses(self._storage, losses)
        self._losses = losses

    def _with_dismissal(self, stored: RelayLosses, dismissed: Mapping[int, int]) -> RelayLosses:
        """Count the letters up to these offsets, and mark all as dismissed, also those that Kafka has expired."""
        ends = stored.ends | {number: max(end, stored.ends.get(number, 0)) for number, end in dismissed.items()}
        letters = chain(stored.letters, read_letters(self._settings, stored.ends, ends))
        marked = (msgspec.structs.replace(letter, is_dismissed=bool(dismissed)) for letter in letters)
        return msgspec.structs.replace(stored, letters=merge_letters(marked, _group_of), ends=ends)


def waiting_offsets(settings: Settings) -> tuple[dict[int, int], dict[int, int]]:
    """Return the start offsets and end offsets, by partition, of the relay's dead letters that await a retry."""
    return SettledOffsets.read(settings).retried, _end_offsets(settings)


def read_letters(settings: Settings, starts: Mapping[int, int], ends: Mapping[int, int]) -> Iterator[RelayLetter]:
    name = relay_dead_letter_topic(settings)
    ranges = {(name, number): range(starts.get(number, 0), end) for number, end in ends.items()}
    for message in read_ranges(settings, ranges):
        try:
            yield msgspec.json.decode(message.value() or b"", type=RelayLetter)
        except ValueError:
            continue  # not written by a relay


def _end_offsets(settings: Settings) -> dict[int, int]:
    name = relay_dead_letter_topic(settings)
    topic = offsets_of(await_brokers(settings.librdkafka()), [name]).get(name)
    return dict(topic.end) if topic else {}


def _group_of(letter: RelayLetter) -> object:
    return letter.topic, letter.reason, letter.lost, letter.is_dismissed, letter.timestamp * 1000 // HOUR
