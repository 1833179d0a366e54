"""Random streams produce the same facts as a naive reference join, despite any partitioner, topic changes and kills.

SEEDS=200 runs more of them.
"""

import os
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from sinks.committing.commit import recover_partition
from sinks.maintenance.compaction import TableCompactor
from tests.support.join.thresholds import shrink
from tests.support.kafka.memory_cluster import PARTITIONERS, Killed, Mortal, World
from tests.support.pipeline.lab import exposure, outcome, unit_event

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

_FACTS = """
    SELECT unit_id, variation, datediff('hour', DATE '2026-06-07', window_start), exposures, outcomes,
        metrics['resolved']
    FROM facts ORDER BY ALL
"""


class Sent(NamedTuple):
    """An event as the oracle sees it."""

    hour: int
    unit: str
    variation: str
    resolved: bool | None  # None in an exposure


def expected_facts(stream: list[Sent]) -> list[tuple]:
    """Join the whole stream at once, without partitions, watermarks or state."""
    windows: list[tuple[Sent, list[Sent]]] = []
    for event in stream:
        holding = [each for each in windows if each[0].unit == event.unit and event.hour < each[0].hour + 24]
        own = [each for each in holding if each[0].variation == event.variation]
        if event.resolved is None and not own:
            windows.append((event, [event]))
        elif holding:
            (own or holding)[0][1].append(event)

    facts = []
    for opener, events in windows:
        outcomes = [event for event in events if event.resolved is not None]
        values = [None, *(event.resolved for event in outcomes if event.variation == opener.variation)]
        facts.append(
            (opener.unit, opener.variation, opener.hour, len(events) - len(outcomes), len(outcomes), values[-1])
        )
    return sorted(facts)


def publish_hours(world: World, hours: range, rng: random.Random, others: Counter) -> list[Sent]:
    stream = []
    for hour in hours:
        for number in rng.sample(range(hour // 8, hour // 8 + 20), 2):
            variation = ("control", "candidate")[(number + (rng.random() < 0.1)) % 2]
            event = Sent(hour, f"u{number}", variation, rng.choice([None, None, True, False]))
            fields = {"eventId": f"{hour}"} if rng.random() < 0.5 else {}
            if event.resolved is None:
                value = exposure(event.unit, hour, variation, **fields)
            else:
                value = outcome(event.unit, hour, variation, resolved=event.resolved, **fields)
            world.publish(*[value] * rng.choice([1, 1, 1, 2]))
            stream.append(event)
        if rng.random() < 0.2:
            world.publish(unit_event(f"u{hour}", hour, "refund"))
            world.publish(b"{", key=f"u{hour}".encode())
            others.update(("without a flag", "invalid"))
    return stream


def work_unevenly(world: World, rng: random.Random) -> None:
    """Let some partitions get ahead of others, and kill some workers."""
    for _ in range(world.cluster.partitions + 1):
        number = rng.randrange(world.cluster.partitions)
        with suppress(Killed):
            writer = world.writer(number, Mortal(world.storage, rng.randrange(60)))
            world.step(writer, rng.choice(["due", "due", "nothing"]), most=rng.choice([3, 10, 1_000, 1_000]))
    if base := recover_partition(world.storage, 0):
        TableCompactor(world.storage, clock=world.clock, new_id=world.new_id, min_files=2).compact(base)


def change_topics(world: World, rng: random.Random) -> None:
    change = rng.choice(["grow", "grow", "mirror", "mirror", "replace"])
    if change == "grow":
        world.cluster.grow(world.cluster.partitions + rng.choice([1, 2]))
    else:
        if change == "replace":
            world.work("nothing")
        world.replace_cluster(rng.randint(1, 3), mirror=change == "mirror", prefix=rng.choice(["", "eu."]))

    state = ("SELECT count(*) FROM facts", "SELECT count(*) FROM open_events")
    before = world.query(*state)
    with suppress(Killed):
        world.adoption(storage=Mortal(world.storage, rng.randrange(25 * world.cluster.partitions))).apply()
    assert world.query(*state) == before, "readers see one generation or the other"
    world.adoption().apply()


def play(lake: object, seed: int, changes: int) -> None:
    rng = random.Random(seed)  # noqa: S311
    world = World(lake, rng.randint(1, 3))
    world.step(world.writer(0))
    stream = []
    others = Counter()
    for phase in range(2 * changes + 1):
        world.cluster.partitioners = {kind: rng.choice([*PARTITIONERS]) for kind in ("exposure", "outcome")}
        stream += publish_hours(world, range(30 * phase, 30 * phase + 30), rng, others)
        work_unevenly(world, rng)
        if phase % 2:
            change_topics(world, rng)
    world.work("everything")

    facts, [counts] = world.query(_FACTS, "SELECT sum(by_unit), sum(not_json), sum(late), max(generation) FROM account")
    assert facts == expected_facts(stream)
    assert counts == (others["without a flag"], others["invalid"], 0, changes + 1)
    world.assert_sound()
    said = "\n".join(world.audit().lines())
    assert "not done" not in said
    assert "verdict: the lake matches its input since the last change of topics" in said


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "2"))))
def test_facts_in_a_directory_match_the_reference_join(tmp_path: Path, seed: int, monkeypatch) -> None:
    if seed % 2:
        shrink(random.Random(seed), monkeypatch)  # noqa: S311
    play(tmp_path, seed, changes=3)


def test_facts_in_a_bucket_match_the_reference_join(bucket_lake: str) -> None:
    play(bucket_lake, seed=5, changes=2)
