"""A storage in memory whose calls fail as those to a bucket do: the caller cannot tell whether they took effect."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final, Literal, get_args

from tests.support.lake.memory_storage import MemoryStorage

Effect = Literal["never", "at once", "later"]
"""When an interrupted call takes effect."""
EFFECTS: Final = get_args(Effect)


class FailingStorage(MemoryStorage):
    """Interrupts one chosen call. Each file of a copy or deletion counts as a call."""

    def __init__(self) -> None:
        super().__init__()
        self.pending: list[Callable[[], object]] = []
        """The failed writes that take effect when the test calls them."""
        self._calls_left = 0
        self._effect: Effect = "never"
        self._interruption: Callable[[], None] = lambda: None

    def interrupt(self, call: int, effect: Effect, interruption: Callable[[], None]) -> None:
        """Run `interruption` during a call, counted from 1. The call fails if that function raises an error."""
        self._calls_left = call
        self._effect = effect
        self._interruption = interruption

    def repair(self) -> None:
        self._calls_left = 0

    def create_once(self, name: str, data: bytes) -> bool:
        return bool(self._change(partial(super().create_once, name, data)))

    def copy(self, sources: Mapping[str, str]) -> None:
        for name, source in sources.items():
            self._change(partial(super().copy, {name: source}))

    def delete(self, *names: str) -> None:
        for name in names:
            self._change(partial(super().delete, name))

    def _change(self, write: Callable[[], object]) -> object:
        try:
            return write()
        except Exception:
            if self._effect == "later":
                self.pending.append(write)
            raise

    @contextmanager
    def _calling(self, operation: str, name: str) -> Iterator[None]:
        with self._lock:
            self._calls_left -= 1
            is_interrupted = self._calls_left == 0

        if is_interrupted and self._effect != "at once":
            self._interruption()
        with super()._calling(operation, name):
            yield
        if is_interrupted and self._effect == "at once":
            self._interruption()
