"""Measures the latency that the client adds to a request: `python -m benchmarks.speed.client_latency [SECONDS]`.

One thread records 5,000 events per second, exposures and outcomes in turn, and times each call: with a publisher in
memory, with a broker that is up, with one that is killed halfway, and with one that never existed. The table goes to
stdout. The maximum includes pauses by other programs on the machine; the row "in memory" shows how long those are.
The rows "answered" and "streamed" are whole measured calls in memory, with their price; the stream has 100 chunks.
"""

import logging
import sys
import time
from collections.abc import Callable
from typing import Final

from openai.types.chat import ChatCompletion, ChatCompletionChunk

from benchmarks.harness.testbed import start_testbed
from benchmarks.workloads.stream import PLAIN, Stream
from contracts.wire.columns import KINDS
from evidence_client import Assignment, Evidence, KafkaPublisher, MemoryPublisher, Publisher
from examples.rollback_loop.model_server import chat

RATE: Final = 5_000  # events per second
STEP: Final = 5  # events per millisecond, which are recorded at once
PARTITIONS: Final = 12
FLAG: Final = "support_answer_model_route"
NO_BROKER: Final = "127.0.0.1:1"


def main(seconds: float) -> None:
    """Print the figures of all four cases, each measured for `seconds`."""
    print(f"{'':>12}  {'p50':>8}  {'p99':>8}  {'p99.9':>8}  {'max':>9}   events")
    _report("in memory", MemoryPublisher(), seconds)
    _report_measured_calls()
    with start_testbed() as testbed:
        testbed.prepare("client", Stream(PLAIN, 0), (), partitions=PARTITIONS)
        _report("up", _publisher(testbed.broker.bootstrap), seconds)
        _report("killed", _publisher(testbed.broker.bootstrap), seconds, testbed.broker.kill)
    _report("never there", _publisher(NO_BROKER), seconds)


def _report_measured_calls() -> None:
    whole, events = chat("gpt-4.1-2025-04-14")
    response = ChatCompletion.model_validate(whole)
    chunks = [ChatCompletionChunk.model_validate(event) for event in (events[0], *[events[1]] * 97, *events[-2:])]
    calls = {"answered": lambda run: run.answered(response), "streamed": lambda run: [*run.answered(iter(chunks))]}
    for name, call in calls.items():
        published = MemoryPublisher()
        evidence = Evidence(published)
        durations = []
        for number in range(RATE):
            start = time.perf_counter_ns()
            with evidence.run(Assignment(FLAG, f"conv_{number}", "candidate", "conversation")) as run:
                call(run)
            durations.append(time.perf_counter_ns() - start)
        assert published.outcomes[-1]["estimatedCost"] > 0
        durations.sort()
        print(f"{name:>12}", *(f"{durations[int(RATE * share)] / 1_000:5.0f} µs" for share in (0.5, 0.99)), sep="  ")


def _publisher(bootstrap: str) -> Publisher:
    topics = {kind: f"client-{kind}s" for kind in KINDS}
    return KafkaPublisher({"bootstrap.servers": bootstrap}, topics=topics, max_messages=20_000)


def _report(name: str, publisher: Publisher, seconds: float, halfway: Callable[[], object] = lambda: None) -> None:
    durations = sorted(_durations(Evidence(publisher), seconds, halfway))
    left = publisher.close(5.0)
    counts = publisher.counts()
    p50, p99, p999, longest = (
        durations[int(len(durations) * share)] / 1_000 for share in (0.5, 0.99, 0.999, 0.9999999)
    )
    assert counts.recorded == len(durations) == counts.acknowledged + sum(counts.dropped.values())
    dropped = ", ".join(f"{count:,} {reason}" for reason, count in counts.dropped.items() if reason != "unsent")
    print(
        f"{name:>12}  {p50:5.0f} µs  {p99:5.0f} µs  {p999:5.0f} µs  {longest:6.0f} µs   "
        f"{counts.recorded:,}: {counts.acknowledged:,} acknowledged, {left:,} unsent{', ' if dropped else ''}{dropped}"
    )


def _durations(evidence: Evidence, seconds: float, halfway: Callable[[], object]) -> list[int]:
    """Record events for `seconds`, and return the duration of each call in nanoseconds."""
    durations: list[int] = []
    began = time.perf_counter()
    before, clock = True, time.perf_counter_ns
    while (elapsed := time.perf_counter() - began) < seconds:
        if before and elapsed > seconds / 2:
            before = False
            halfway()
        while len(durations) < int(elapsed * RATE) // STEP * STEP:
            number = len(durations)
            unit = f"conv_{number // 2}"
            assignment = Assignment(FLAG, unit, "candidate", "conversation", attributes={"plan": "pro"})
            start = clock()
            if number % 2:
                evidence.outcome(assignment, "answered", {"resolved": True, "latencyMs": 1840, "estimatedCost": 0.014})
            else:
                with evidence.run(assignment) as run:
                    run.executed(model_route="support_model_b", prompt_version="v3", retrieval_profile="baseline")
            durations.append(clock() - start)
        time.sleep(STEP / RATE)
    return durations


if __name__ == "__main__":
    logging.disable()
    main(float(sys.argv[1]) if sys.argv[1:] else 20.0)
