"""Publishes live sample traffic at a rate."""

import itertools
import math
import random
import signal
import threading
from collections.abc import Iterable, Iterator

from contracts.durations import Duration
from contracts.flags import Contract, ContractBook
from contracts.wire.columns import KINDS
from operations.demo.traffic import SYNTHETIC_PREFIX, HarmName, LiveTraffic, PlantedHarm
from operations.published_events import published_events
from operations.publishing import SyntheticMessage, publish
from runtime.clock import Clock
from runtime.kafka.topics import topic_offsets
from runtime.settings import Settings


def flags_with_real_events(settings: Settings, book: ContractBook) -> set[str]:
    """Return the flags that have an event of a real unit, in the lake or in the topics. Raises KafkaError."""
    flags = set[str]()
    for batches in published_events(settings, book, f"NOT starts_with(unit_id, '{SYNTHETIC_PREFIX}')"):
        for events in batches:
            flags.update(events["flag_key"].unique().to_pylist())
            if flags.issuperset(book.flags):
                return set(book.flags)
    return flags.intersection(book.flags)


def run_traffic(  # noqa: PLR0913  # the options of one command
    settings: Settings,
    contracts: Iterable[Contract],
    *,
    rate: float,
    since_us: Duration = 0,
    seconds: float = math.inf,
    harm: HarmName | None = None,
    after_us: Duration = 0,
) -> int:
    """Publish `rate` events per second of event time, and return their number. Call it from the main thread.

    Event time starts `since_us` ago, and past events are published at once. The harm begins `after_us` after that
    start. Ends after `seconds`, SIGTERM or SIGINT. Raises KafkaUnavailable, or TopicsUnfit if a topic is missing.
    """
    topic_offsets(settings)  # a missing topic or broker is an error at once, not when the first message times out
    stop = threading.Event()
    previous_handlers = {
        number: signal.signal(number, lambda *_: stop.set()) for number in (signal.SIGTERM, signal.SIGINT)
    }
    now = Clock().now()
    begin = now - since_us
    live = LiveTraffic(random.Random(), contracts, PlantedHarm(harm, begin + after_us) if harm else None)  # noqa: S311  # synthetic
    try:
        messages = _paced_messages(live, begin, now + seconds * 1_000_000, rate, stop)
        return publish(settings.librdkafka(), dict(zip(KINDS, settings.topics, strict=True)), messages)
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def _paced_messages(
    live: LiveTraffic, begin: int, end: float, rate: float, stop: threading.Event
) -> Iterator[SyntheticMessage]:
    """Yield the events from `begin` to `end` (µs), and wait for each event's time to come."""
    for number in itertools.count():
        at = begin + int(number / rate * 1_000_000)
        wait_us = at - Clock().now()
        if at >= end or stop.wait(max(wait_us / 1_000_000, 0)):
            return
        yield from live.messages_at(at)
