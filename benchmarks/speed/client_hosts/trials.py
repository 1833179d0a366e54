"""What each host must do. A trial raises an error if a request blocks, or an event is lost without a report."""

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import quantiles
from typing import Final

from benchmarks.speed.client_hosts.hosts import Server, hosted
from contracts.wire.columns import KINDS
from tests.support.client.topics import Topics
from tests.support.kafka.brokers import ApacheKafka

REQUESTS: Final = 20
EVENTS: Final = 2 * REQUESTS
WARM_UP: Final = 200  # requests
UNREAD_TOPICS: Final = {kind: f"{kind}s" for kind in KINDS}


def delivers_everything(name: str, topics: Topics) -> None:
    """Stop the host right after its last response."""
    with hosted(name, topics.bootstrap, topics.names, exit_timeout=25) as host:
        _send(host, REQUESTS // 2)
        host.rest()
        _send(host, REQUESTS // 2)
        host.stop()
        _assert_delivered(topics)
        assert not re.search("lost|Traceback|EvidenceWarning", host.log)


def reports_every_loss(name: str, state: str) -> None:
    """Answer and shut down while the brokers are `down` or `hanging`."""
    with unavailable_broker(state) as broker, hosted(name, broker, UNREAD_TOPICS, exit_timeout=0.5) as host:
        _send(host, REQUESTS)
        host.stop()
        lost = re.findall(r"(\d+) events lost", host.log) or re.findall(r"(\d+) will be lost", host.log)
        assert sum(map(int, lost)) == EVENTS
        assert "Traceback" not in host.log


def outlasts_a_frozen_broker(name: str, topics: Topics, broker: ApacheKafka) -> None:
    """Freeze the broker while the host is connected, and thaw it before the shutdown."""
    with hosted(name, topics.bootstrap, topics.names, exit_timeout=25) as host:
        _send(host, 1)
        assert len(topics.read(2)) == 2
        broker.freeze()
        try:
            _send(host, REQUESTS - 1)
            host.rest()
        finally:
            broker.thaw()
        host.request("plain")
        _assert_delivered(topics)


def ends_a_stream_that_its_reader_left(name: str, topics: Topics) -> float:
    """Leave an endless stream after its first word; return the latency that the running host publishes, in ms."""
    with hosted(name, topics.bootstrap, topics.names, exit_timeout=25) as host:
        with host.open("stream") as response:
            assert response.read(4) == b"word"
        host.rest()
        events = {body["event"]: body for _, _, body in topics.read(2)}
        assert events["ai_model_route_exposure"].keys().isdisjoint({"failed", "cancelled"})
        return events["ai_model_call"]["latencyMs"]


def latency_percentiles(name: str, requests: int) -> list[list[float]]:
    """Return the percentiles in ms without and with the client, while the brokers are down.

    Two hosts get requests in turn. So both see the same load, but only one has the client's background work.
    """
    with (
        unavailable_broker("down") as broker,
        hosted(name, broker, UNREAD_TOPICS, exit_timeout=0) as baseline,
        hosted(name, broker, UNREAD_TOPICS, exit_timeout=0) as recording,
    ):
        pairs = [(baseline.request("plain"), recording.request("answer")) for _ in range(WARM_UP + requests)]
    columns = zip(*pairs[WARM_UP:], strict=True)
    return [quantiles((1000 * seconds for seconds in column), n=100) for column in columns]


@contextmanager
def unavailable_broker(state: str) -> Iterator[str]:
    """Yield an address that refuses connections (`down`), or accepts them and never answers (`hanging`)."""
    with socket.socket() as broker:
        broker.bind(("127.0.0.1", 0))
        if state == "hanging":
            broker.listen()
        yield f"127.0.0.1:{broker.getsockname()[1]}"


def _send(host: Server, requests: int) -> None:
    for _ in range(requests):
        host.request("answer")


def _assert_delivered(topics: Topics) -> None:
    events = {body["eventId"]: body for _, _, body in topics.read(EVENTS)}
    assert len(events) == EVENTS
    assert sum("estimatedCost" in event for event in events.values()) == REQUESTS
