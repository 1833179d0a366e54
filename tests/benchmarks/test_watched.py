"""The loop monitor measures how long an event loop is blocked."""

import asyncio
import selectors
from collections.abc import Iterator

import pytest

from benchmarks.harness.watched import LoopMonitor


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


def test_loop_delay_is_the_time_left_until_the_blocking_call_ends(loop: asyncio.AbstractEventLoop) -> None:
    now = [0.0]
    monitor = LoopMonitor(clock=lambda: now[0])

    def block() -> None:
        now[0] = 0.0101
        assert monitor.late() == pytest.approx(0.0101)
        loop.stop()

    monitor.start(loop)
    loop.call_soon(block)
    loop.run_forever()
    monitor.stop()
    now[0] = 1.0
    assert monitor.late() == 0
    assert monitor.wait(1.0) == pytest.approx(0.0101)
    assert monitor.wait(0.5) == pytest.approx(0.0051, abs=0.0011)


def test_loop_delay_quantiles_include_the_time_when_the_loop_is_idle() -> None:
    elapsed = []
    monitor = LoopMonitor(clock=lambda: sum(elapsed))

    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            elapsed.append(timeout or 0)
            return super().select(0)

    loop = asyncio.SelectorEventLoop(Selector())
    loop.time = lambda: sum(elapsed)
    for _ in range(2):
        monitor.start(loop)
        loop.call_soon(elapsed.append, 0.02)
        loop.run_until_complete(asyncio.sleep(0.1))
        monitor.stop()
    loop.close()
    assert monitor.wait(1.0) == pytest.approx(0.02)
    assert monitor.wait(0.8) == 0


def test_a_selector_that_returns_late_blocks_the_loop() -> None:
    now = [0.0]
    monitor = LoopMonitor(clock=lambda: now[0])

    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            now[0] += (timeout or 0) + 0.05
            assert monitor.late() == pytest.approx(0.05)
            return super().select(0)

    slow = asyncio.SelectorEventLoop(Selector())
    slow.call_later(0.1, slow.stop)
    monitor.start(slow)
    slow.run_forever()
    monitor.stop()
    slow.close()
    assert monitor.wait(1.0) == pytest.approx(0.05)


def test_a_blocked_loop_is_measured_unless_the_monitor_is_stopped(loop: asyncio.AbstractEventLoop) -> None:
    elapsed = []
    watching = LoopMonitor(clock=lambda: sum(elapsed))
    stopped = LoopMonitor(clock=lambda: sum(elapsed))
    stopped.start(loop)
    stopped.stop()
    stopped.stop()
    watching.start(loop)
    loop.call_soon(elapsed.append, 0.1)
    loop.run_until_complete(asyncio.sleep(0))
    watching.stop()
    assert watching.wait(1.0) >= 0.1
    assert stopped.wait(1.0) == 0
