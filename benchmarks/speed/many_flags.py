"""Compares a lake of 5 flags and 30 days with one of 50 flags and 300 days: `python -m benchmarks.speed.many_flags`.

Both have 12 partitions, and every flag has the example's metrics and rollback rules. The flag that is asked about has
4,000 units in the last two weeks. Each other flag has units on every day, and many more with an open window.
"""

import argparse
import json
import random
import re
import shutil
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from moto.core import DEFAULT_ACCOUNT_ID
from moto.s3.models import s3_backends

from benchmarks.harness.testbed import ROOT, Run, Testbed, Usage, child_of, cpu_seconds, start_testbed
from signals.rule_progress import read_progress
from signals.store import SignalStore
from sinks.storage import LocalStorage
from tests.support.http_requests import get
from tests.support.lake.faulty_store import faulty_store
from tests.support.lake.object_stores import CREDENTIALS, listens, moto_server, new_lake
from tests.support.ports import free_port
from tests.support.waiting import until

SIZES: Final = ((5, 30), (50, 300))
SMALL: Final = "small"
DAY_S: Final = 86_400
DAILY_UNITS: Final = 20
OPEN_UNITS: Final = 1_000
VIEWERS: Final = 10
WATCH_S: Final = 90
"""How long the idle worker and the server are measured; the viewed pages become stale within it."""


class Traffic:
    """Creates the topics of one lake, and publishes conversations to them."""

    def __init__(self, bootstrap: str, name: str) -> None:
        self.topics = {kind: f"{name}-{kind}" for kind in ("exposures", "outcomes", "guardrails", "signals")}
        self._producer = Producer({"bootstrap.servers": bootstrap, "partitioner": "murmur2_random"})
        self._random = random.Random(1)  # noqa: S311
        admin = AdminClient({"bootstrap.servers": bootstrap})
        forever = {"retention.ms": "-1", "segment.ms": str(1_000 * DAY_S * 1_000)}
        topics = [NewTopic(topic, 12, config=forever) for topic in self.topics.values()]
        for created in admin.create_topics(topics).values():
            created.result()

    def publish(self, conversations: list[tuple[float, str]], *, is_harmful: bool = False) -> None:
        """Publish a conversation for each time and flag."""
        for number, (at, flag) in enumerate(sorted(conversations)):
            unit = f"conv_{self._random.getrandbits(48):012x}"
            common = {"unitId": unit, "timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))}
            for kind, event in self._events(flag, is_harmful=is_harmful):
                self._producer.produce(self.topics[kind], json.dumps(common | event), unit, timestamp=int(at * 1_000))
            if number % 10_000 == 0:
                self._producer.flush()
        self._producer.flush()

    def _events(self, flag: str, *, is_harmful: bool) -> Iterator[tuple[str, dict]]:
        draw = self._random
        variation, model = draw.choice([("control", "support_model_a"), ("candidate", "support_model_b")])
        assigned = {"flagKey": flag, "variation": variation}
        exposure = {
            "event": "shown",
            "assignmentUnit": "conversation",
            "modelRoute": model,
            "promptVersion": "support_v3",
            "retrievalProfile": "baseline",
            "fallbackUsed": is_harmful and variation == "candidate",
            "attributes": {"plan": draw.choice(["team", "enterprise"]), "locale": "en"},
        }
        outcome = {
            "event": "support_conversation_outcome",
            "resolvedWithoutEscalation": draw.random() < 0.6,
            "humanCorrection": draw.random() < 0.1,
            "latencyMs": draw.randrange(500, 3_000),
            "estimatedCost": draw.random() / 100,
        }
        yield "exposures", assigned | exposure
        yield "outcomes", assigned | outcome
        if draw.random() < 0.3:
            yield "outcomes", {"event": "ticket_reopened"}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, help="copy the lakes and flag files to this directory")
    keep = parser.parse_args().keep
    with start_testbed() as testbed:
        small, large = (measure(testbed, flags, days, keep) for flags, days in SIZES)
    print("| |", *(f"{flags} flags, {days} days |" for flags, days in SIZES), "ratio |\n|---|---:|---:|---:|")
    for name in small:
        print(f"| {name} | {small[name]:,g} | {large[name]:,g} | {large[name] / small[name]:.2f} |")


def measure(testbed: Testbed, flags: int, days: int, keep: Path | None) -> dict[str, float]:
    """Write a lake with the real worker, and return its figures by name."""
    home = testbed.home / f"flags{flags}"
    others = [f"flag_{number}" for number in range(1, flags)]
    write_flag_files(home / "flags", [SMALL, *others])
    traffic = Traffic(testbed.broker.bootstrap, home.name)
    settings = {f"EVIDENCE_{kind.upper()}_TOPIC": topic for kind, topic in traffic.topics.items()}
    settings |= {"EVIDENCE_BOOTSTRAP_SERVERS": testbed.broker.bootstrap, "EVIDENCE_GROUP": home.name}
    settings |= {"EVIDENCE_FLAGS": str(home / "flags"), "EVIDENCE_LAKE": str(home / "lake")}
    command(testbed, settings, "topics", "create", "--partitions", "12")

    conversations = spread(SMALL, 4_000, 14 * DAY_S)
    for flag in others:
        conversations += spread(flag, days * DAILY_UNITS, days * DAY_S) + spread(flag, OPEN_UNITS, DAY_S)
    traffic.publish(conversations)
    command(testbed, settings, "worker", "--stop-at-end")
    if keep:
        shutil.copytree(home, keep / home.name)

    readout = min((command(testbed, settings, "readout", SMALL) for _ in range(3)), key=lambda usage: usage.cpu)
    figures = {
        "readout: CPU, s": round(readout.cpu, 2),
        "readout: memory, MB": round(readout.peak / 1e6),
        "readout: bucket requests": count_requests(testbed, settings, home / "lake"),
    }
    with testbed.run(settings) as run:
        figures |= watch_worker(run, traffic, LocalStorage(home / "lake"))
    with testbed.run(settings) as run:
        return figures | watch_server(run)


def write_flag_files(directory: Path, flags: list[str]) -> None:
    example = (ROOT / "examples" / "support_answer_model_route.yaml").read_text()
    running = re.sub(r"(    - \{state: .*\n)+", "    - {state: ab, from: 2020-01-01T00:00:00Z}\n", example)
    running = re.sub(r"  decisionDate: .*\n", "", running)
    directory.mkdir(parents=True)
    for flag in flags:
        (directory / f"{flag}.yaml").write_text(running.replace("support_answer_model_route", flag))


def spread(flag: str, units: int, seconds: float) -> list[tuple[float, str]]:
    """Return evenly spaced conversations of the last seconds."""
    now = time.time()
    return [(now - seconds * number / units, flag) for number in range(units)]


def command(testbed: Testbed, settings: Mapping[str, str], *arguments: str) -> Usage:
    with testbed.run(settings) as run:
        run.start("evidence_pipeline", *arguments)
        return run.wait()[0]


def count_requests(testbed: Testbed, settings: Mapping[str, str], lake: Path) -> int:
    """Return the requests of a readout of the same lake in a bucket."""
    with moto_server() as server, faulty_store(server) as store:
        url = new_lake(server)
        backend = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
        for name in LocalStorage(lake.parent).list(lake.name):
            backend.put_object(url.split("/")[2], name, (lake.parent / name).read_bytes())
        access = {**CREDENTIALS, "AWS_ENDPOINT_URL": store.endpoint, "AWS_EC2_METADATA_DISABLED": "true"}
        command(testbed, {**settings, **access, "EVIDENCE_LAKE": url}, "readout", SMALL)
        return store.requests.total()


def watch_worker(run: Run, traffic: Traffic, lake: LocalStorage) -> dict[str, float]:
    """Measure a new worker, which has the hourly segment rules of all flags to evaluate."""
    before = read_progress(lake)
    run.start("evidence_pipeline", "worker")
    until(lambda: read_progress(lake) != before, 600, "the first evaluation")
    worker = child_of(run.processes[0].pid)
    spent = cpu_seconds(worker)
    time.sleep(WATCH_S)
    idle = (cpu_seconds(worker) - spent) / WATCH_S

    began = time.monotonic()
    traffic.publish(spread(SMALL, 600, 5), is_harmful=True)
    signals = SignalStore(lake)
    until(lambda: any(each.kind == "fallbacks" for each in signals.all()) and not signals.unsent(), 600, "the signal")
    return {"idle worker, % of a core": round(100 * idle, 1), "harm to signal, s": round(time.monotonic() - began)}


def watch_server(run: Run) -> dict[str, float]:
    """Measure the response times of pages that were computed before, while the server computes readouts."""
    port = free_port()
    run.start("evidence_pipeline", "serve", "--port", str(port))
    until(lambda: listens(port), 60, "the server")
    pages = [f"http://127.0.0.1:{port}/{path}" for path in ("", SMALL, "api/overview", f"api/readouts/{SMALL}")]
    for page in reversed(pages):  # only the JSON waits for its readout
        get(page)
    deadline = time.monotonic() + WATCH_S

    def view(viewer: int) -> list[float]:
        waits = []
        while (began := time.monotonic()) < deadline:
            assert get(pages[(viewer + len(waits)) % len(pages)]).status == 200
            waits.append(time.monotonic() - began)
            time.sleep(0.5)
        return waits

    with ThreadPoolExecutor(VIEWERS) as viewers:
        waits = sorted(wait for waits in viewers.map(view, range(VIEWERS)) for wait in waits)
    return {
        "page: 99th percentile, ms": round(1_000 * waits[len(waits) * 99 // 100]),
        "page: slowest, ms": round(1_000 * waits[-1]),
    }


if __name__ == "__main__":
    main()
