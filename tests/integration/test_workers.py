"""Workers join and leave under load: however they end, every record has one fate and every unit its fact."""

import itertools
import re
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from operations.publishing import SyntheticMessage
from tests.support.deployment.deployment import Deployment, RunningWorker, pair
from tests.support.kafka.brokers import ApacheKafka

PAUSE_S = 0.01  # between two units
UNITS_PER_HOUR = 20  # of event time: windows close all the time, once some seconds have passed
OUT_OF_ORDERNESS = "40h"  # a topic counts as at its end for 10 s, in which up to 50 h of event time pass


@pytest.mark.nightly
def test_a_worker_joins_and_leaves(bootstrap: str, deploy: Callable[..., Deployment]) -> None:
    """A partition changes its owner twice, the second time after SIGTERM and a last checkpoint."""
    deployment = deploy(bootstrap, out_of_orderness=OUT_OF_ORDERNESS)
    with _traffic(deployment) as units, deployment.worker() as first:
        _owns_all(first)
        with deployment.worker() as second:
            number = _takes_over(second)
            second.process.send_signal(signal.SIGTERM)
            assert second.wait() == 0, second.output()
            _takes_back(first, number)
        _end(first)
    _assert_complete(deployment, units)


def test_a_killed_worker_is_replaced(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(apache.bootstrap, out_of_orderness=OUT_OF_ORDERNESS)
    with _traffic(deployment) as units, deployment.worker() as first:
        _owns_all(first)
        with deployment.worker() as second:
            number = _takes_over(second)
            second.process.kill()
            _takes_back(first, number)
        _end(first)
    _assert_complete(deployment, units)


@pytest.mark.nightly
def test_a_worker_that_hung_is_fenced(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    """The worker resumes after losing its partition. It must not publish its old checkpoint, and must keep running."""
    deployment = deploy(apache.bootstrap, out_of_orderness=OUT_OF_ORDERNESS)
    with _traffic(deployment) as units, deployment.worker() as first:
        _owns_all(first)
        with deployment.worker() as second:
            number = _takes_over(second)
            second.process.send_signal(signal.SIGSTOP)
            _takes_back(first, number)
            before = len(second.output())
            second.process.send_signal(signal.SIGCONT)
            second.until(lambda: re.search(r"partition \d: checkpoint", second.output()[before:]), "another checkpoint")
            _end(second)
        _end(first)
    _assert_complete(deployment, units)


@pytest.mark.nightly
def test_a_checkpoint_during_a_rebalance_causes_no_further_rebalance(apache, deploy):
    """One worker leaves while the group still waits for a killed worker, so the rebalance outlasts a checkpoint."""
    intervals = {"session_timeout": "10s", "checkpoint_interval": "4s", "close_interval": "1h"}
    deployment = deploy(apache.bootstrap, partitions=3, out_of_orderness=OUT_OF_ORDERNESS, **intervals)
    with (
        _traffic(deployment) as units,
        deployment.worker() as killed,
        deployment.worker() as leaving,
        deployment.worker() as last,
    ):
        last.until(lambda: all(_count_owned(worker) == 1 for worker in (killed, leaving, last)), "a partition each")
        killed.process.kill()
        _end(leaving)
        last.until(lambda: _count_owned(last) == 3, "all partitions")
        _end(last)

    assert not re.search("IllegalGeneration|UnknownMemberId", last.output()), last.output()
    _assert_complete(deployment, units)


@contextmanager
def _traffic(deployment: Deployment) -> Iterator[list[str]]:
    """Publish exposures and outcomes of new units until the end of the block; give the units."""
    units: list[str] = []
    stop = threading.Event()

    def messages() -> Iterator[SyntheticMessage]:
        for number in itertools.count():
            if stop.wait(PAUSE_S):
                return
            units.append(f"u{number:05d}")
            yield from pair(units[-1], number / UNITS_PER_HOUR)

    short_queue = {"queue.buffering.max.messages": 100}  # waits for a busy broker; in a long queue, records time out
    publisher = threading.Thread(target=deployment.publish, args=[messages()], kwargs=short_queue)
    publisher.start()
    try:
        yield units
    finally:
        stop.set()
        publisher.join()


def _owns_all(worker: RunningWorker) -> None:
    for number in range(2):
        worker.wait_for(f"partition {number}: checkpoint")


def _count_owned(worker: RunningWorker) -> int:
    last_changes = dict(re.findall(r"partition (\d): (continuing|given up)", worker.output()))
    return [*last_changes.values()].count("continuing")


def _takes_over(worker: RunningWorker) -> int:
    """Wait until the worker has made a checkpoint of a partition that it got; return the partition's number."""
    worker.wait_for(": checkpoint")
    match = re.search(r"partition (\d): checkpoint", worker.output())
    assert match is not None
    return int(match[1])


def _takes_back(worker: RunningWorker, number: int) -> None:
    """Wait until the worker has the partition again and has made a checkpoint of it."""
    pattern = rf"partition {number}: given up.*partition {number}: continuing.*partition {number}: checkpoint"
    worker.until(lambda: re.search(pattern, worker.output(), re.DOTALL), f"partition {number}")


def _end(worker: RunningWorker) -> None:
    worker.process.send_signal(signal.SIGTERM)
    assert worker.wait() == 0, worker.output()


def _assert_complete(deployment: Deployment, units: list[str]) -> None:
    """Close all windows, then check that no unit or record is missing."""
    deployment.with_new_group().read_to_end("--close-windows")
    assert [(fact["unit_id"], fact["outcomes"], fact["clean"]) for fact in deployment.facts()] == [
        (unit, 1, True) for unit in units
    ]
    assert deployment.places_with_fate() == deployment.places()
    assert deployment.letters() == []
