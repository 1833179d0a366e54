"""Stores the relay's positions, and counts of its dead letters, in the lake.

A worker does this, because relays do not use the lake and readouts do not use Kafka.
"""

import logging

from contracts.errors import EvidenceError
from runtime.kafka.relay_memory import EXPIRED_WITH_OFFSETS, catch_up
from runtime.settings import Settings
from sinks.relay_losses import RelayMemory, read_relay_memory, write_relay_losses
from sinks.storage import Storage

log = logging.getLogger(__name__)


class RelayRecorder:
    """Keeps the lake's memory of the relay up to date."""

    def __init__(self, settings: Settings, storage: Storage) -> None:
        self._settings = settings
        self._storage = storage
        self._retried: dict[int, int] | None = None
        self._warning = ""

    def update(self, *, is_last: bool) -> None:
        """Store what has changed in Kafka. A failure is logged once, and the next call tries again."""
        if is_last:  # the final checkpoint is done, so there is no need to wait for retried events
            self._retried = None
        try:
            self._update()
        except EvidenceError as error:
            if str(error) != self._warning:
                self._warning = str(error)
                log.warning("cannot count the relay's newest dead letters for readouts: %s", error)

    def _update(self) -> None:
        stored = read_relay_memory(self._storage)
        memory = catch_up(self._settings, stored)
        # After dead letters were retried, keep counting them as lost until the next call. That gives the retried events
        # time to reach the lake.
        earlier = self._retried
        self._retried = memory.retried
        if memory == stored or (earlier is not None and earlier != memory.retried):
            return

        write_relay_losses(self._storage, memory)
        if (expired := _count_expired(memory) - _count_expired(stored)) > 0:
            log.warning("%d source records expired before a relay read them; readouts count them as lost", expired)


def _count_expired(memory: RelayMemory) -> int:
    return sum(letter.records for letter in memory.letters if letter.reason == EXPIRED_WITH_OFFSETS)
