"""A map with a maximum size, whose entries expire."""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable

from evidence_client.forks import reset_after_fork


class ExpiringCache[K: Hashable, V]:
    """An LRU cache of at most `max_size` values, each of which expires after `ttl_s` seconds.

    Safe to use from several threads.
    """

    def __init__(self, max_size: int, ttl_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        """`clock` returns seconds."""
        self._max_size = max_size
        self._ttl = ttl_s
        self._clock = clock
        self._lock = threading.RLock()
        self._entries: OrderedDict[K, tuple[float, V]] = OrderedDict()
        reset_after_fork.add(self)

    def get(self, key: K) -> V | None:
        """Return the value of the key; None if it is missing or has expired."""
        with self._lock:
            entry = self._entries.get(key)
            if entry is None:
                return None
            if self._clock() - entry[0] >= self._ttl:
                del self._entries[key]
                return None
            self._entries.move_to_end(key)
            return entry[1]

    def put(self, key: K, value: V) -> None:
        """Store the value of the key."""
        with self._lock:
            self._entries[key] = (self._clock(), value)
            self._entries.move_to_end(key)
            while len(self._entries) > self._max_size:
                self._entries.popitem(last=False)

    def __len__(self) -> int:
        """Return the number of keys, including expired keys."""
        return len(self._entries)

    def after_fork(self) -> None:
        """Create a new lock: a thread of the parent may have held the old lock."""
        self._lock = threading.RLock()
