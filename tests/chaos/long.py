"""The long form: seeded rounds of chaos until time is up.

    python -m tests.chaos.long [--minutes 60] [--seed 1] [--home build/chaos] [--bucket]

Each round has its own lake, topics and load. Three workers and the broker fail in ways that the seed chooses; at the
end a worker reads the topics to their end, and the lake is checked. Each round adds a line to `HOME/SEED.jsonl`;
another run with the same seed continues after the last line. A round that fails keeps its lake and logs.
"""

import argparse
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from contracts.errors import KafkaUnavailable
from tests.support.chaos.fleet import Fleet, Member, fleet_of
from tests.support.chaos.load import FLAG, Load, make_deployment
from tests.support.chaos.points import BETWEEN_FILES, COMPACTING, STEP_ENDS, Plan
from tests.support.chaos.verdict import judge
from tests.support.kafka.brokers import ApacheKafka, kafka_jars
from tests.support.lake.faulty_store import FaultyStore, faulty_store
from tests.support.lake.object_stores import CREDENTIALS, versity_gateway
from tests.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable


WORKERS: Final = 3
PARTITIONS: Final = 6
FAULTS: Final = 25  # a round
STARTS: Final = 5
STORE_FAULTS: Final = 0.02  # of all requests, each kind of fault

UNREACHABLE: Final = 3  # exit code of a worker that starts while its disk is full or its broker is unavailable


class Round:
    """One lake, from its first worker to the verdict."""

    def __init__(self, broker: ApacheKafka, store: FaultyStore | None, home: Path, seed: str) -> None:
        """Make the deployment that the seed chooses; its lake is on the store, if there is one."""
        self.done = Counter[str]()
        self.published = 0
        self._seed = seed
        self._rng = random.Random(seed)  # noqa: S311
        self._broker = broker
        self._store = store
        intervals = {
            "checkpoint_interval": f"{self._rng.choice((200, 400, 1000))}ms",
            "close_interval": f"{self._rng.choice((500, 1000, 3000))}ms",
            "compact_interval": "1s",
        }
        if store is not None:
            intervals["lake"] = f"s3://lakes/{home.name}-{time.time_ns():x}"  # a seed may be tried again
        self._deployment = make_deployment(broker.bootstrap, home, partitions=PARTITIONS, **intervals)

    def run(self) -> None:
        """Cause all faults, then check the lake; raises AssertionError if anything is wrong."""
        faults: tuple[tuple[Callable[[Fleet], None], int], ...] = (
            (self._kill, 8),
            (self._kill_all, 8),
            (self._hang, 3),
            (self._end, 2),
            (self._join, 2),
            (self._change_contract, 1),
            (self._restart_broker, 1),
            (self._kill_broker, 1),
            (self._freeze_broker, 1),
        )
        chosen = self._rng.choices([fault for fault, _ in faults], [often for _, often in faults], k=FAULTS)
        with self._failing_store(), fleet_of(self._deployment) as fleet:
            with Load(self._deployment, self._rng.randrange(10**9)) as load:
                for fault in chosen:
                    self._fill(fleet)
                    self._wait(3.0)
                    fault(fleet)
                fleet.start()  # the others may all be about to die
                fleet.wait_for_checkpoints(120)
            self.published = load.published
            for member in fleet.members:
                self._check_end(member)
            for member in fleet.alive:
                member.kill()
        self._deployment.read_to_end("--close-windows")
        judge(self._deployment, load.expected)

    @contextmanager
    def _failing_store(self) -> Iterator[None]:
        if (store := self._store) is None:
            yield
            return
        store.faults.clear()
        store.refused = store.lost = store.late = STORE_FAULTS
        try:
            yield
        finally:
            store.refused = store.lost = store.late = 0.0
            self.done.update({f"request {fault}": count for fault, count in store.faults.items()})

    def _fill(self, fleet: Fleet) -> None:
        """Start workers until there are enough; most have a planned fault."""
        while len(fleet.alive) < WORKERS:
            chance = self._rng.random()
            if chance < 0.6:
                fleet.start(
                    Plan(self._rng.choice([*STEP_ENDS, *BETWEEN_FILES, *COMPACTING]), self._rng.randrange(1, 8))
                )
            elif chance < 0.7:
                fleet.start(full=0.004)
                self.done["worker with a full disk"] += 1
            elif chance < 0.8:
                fleet.start(clock=self._rng.randrange(1_000))
                self.done["worker whose clock jumps"] += 1
            else:
                fleet.start()
        until(lambda: len(fleet.alive) < WORKERS or any(map(_at_work, fleet.alive)), 60, "work")

    def _wait(self, most: float) -> None:
        end = time.monotonic() + self._rng.uniform(0, most)
        until(lambda: time.monotonic() > end, most + 1)

    def _one(self, fleet: Fleet) -> Member:
        return self._rng.choice(fleet.alive or [fleet.start()])

    def _kill(self, fleet: Fleet) -> None:
        self._one(fleet).kill()
        self.done["SIGKILL at a random time"] += 1

    def _kill_all(self, fleet: Fleet) -> None:
        for member in fleet.alive:
            member.kill()
            self.done["SIGKILL at a random time"] += 1

    def _hang(self, fleet: Fleet) -> None:
        member = self._one(fleet)
        member.hang()
        self._wait(8.0)
        member.resume()
        self.done["SIGSTOP and SIGCONT"] += 1

    def _end(self, fleet: Fleet) -> None:
        self._one(fleet).process.send_signal(signal.SIGTERM)
        self.done["SIGTERM"] += 1

    def _join(self, fleet: Fleet) -> None:
        fleet.start()
        self.done["worker more"] += 1

    def _change_contract(self, _fleet: Fleet) -> None:
        text = f"{FLAG}# {self._rng.random()}\n"
        (self._deployment.home / "flags" / "route.yaml").write_text(text)
        self.done["contract changed"] += 1

    def _restart_broker(self, _fleet: Fleet) -> None:
        self._broker.stop()
        self._wait(5.0)
        _start(self._broker)
        self.done["broker restarted"] += 1

    def _kill_broker(self, _fleet: Fleet) -> None:
        self._broker.kill()
        self._wait(10.0)
        _start(self._broker)
        self.done["broker killed"] += 1

    def _freeze_broker(self, _fleet: Fleet) -> None:
        self._broker.freeze()
        self._wait(10.0)
        self._broker.thaw()
        self.done["broker hung"] += 1

    def _check_end(self, member: Member) -> None:
        """Assert that the worker still runs, was killed, was asked to stop, or logged why it could not start."""
        output, code = member.output(), member.process.poll()
        if code == -signal.SIGKILL and "chaos: SIGKILL " in output:
            assert member.plan is not None
            self.done[f"SIGKILL {member.plan.point}"] += 1
        could_not_start = code == UNREACHABLE and "evidence: " in output
        # Python handles no signal while the interpreter starts or exits
        unhandled = code == -signal.SIGTERM and ("stopping: " in output or not _at_work(member))
        well = code in {None, 0, -signal.SIGKILL} or could_not_start or unhandled
        assert well, f"{member.log} ended with {code}:\n{output[-3_000:]}"
        self.done["libraries logged a traceback"] += code != -signal.SIGKILL and "Traceback" in output
        self.done["workers started"] += 1


def _start(broker: ApacheKafka) -> None:
    """Start the broker again; retry, because a client that reconnects may hold its port for a moment."""
    for _ in range(STARTS):
        with suppress(KafkaUnavailable):
            broker.start()
            return
    broker.start()


def _at_work(member: Member) -> bool:
    return "continuing from checkpoint" in member.output()


def main() -> int:
    """Run rounds until time is up; return 1 if one failed."""
    parser = argparse.ArgumentParser(description="Run seeded rounds of chaos.")
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--home", type=Path, default=Path("build/chaos"))
    parser.add_argument("--bucket", action="store_true")
    options = parser.parse_args()
    options.home.mkdir(parents=True, exist_ok=True)
    results = options.home / f"{options.seed}.jsonl"
    _print(f"seed {options.seed}; {results}")
    end = time.monotonic() + options.minutes * 60
    number = before = len(_rounds(results))
    with (
        tempfile.TemporaryDirectory(prefix="chaos-") as directory,
        _bucket(options.home) if options.bucket else nullcontext() as store,
    ):
        broker = ApacheKafka(Path(directory) / "broker", kafka_jars())
        broker.start()
        try:
            while time.monotonic() < end:
                outcome = _round(broker, store, options.home / f"{options.seed}-{number}", f"{options.seed}/{number}")
                with results.open("a") as lines:
                    lines.write(json.dumps(outcome) + "\n")
                number += 1
        finally:
            broker.kill()
    rounds = _rounds(results)
    _summarise(rounds)
    return int(any(each["failed"] for each in rounds[before:]))


@contextmanager
def _bucket(home: Path) -> Iterator[FaultyStore]:
    """Run an S3 server with the bucket `lakes`, and a faulty proxy for it that this process and the workers use."""
    (home / "store" / "lakes").mkdir(parents=True, exist_ok=True)
    with versity_gateway(home / "store") as gateway, faulty_store(gateway) as store:
        os.environ.update(CREDENTIALS, AWS_ENDPOINT_URL=store.endpoint)
        yield store


def _round(broker: ApacheKafka, store: FaultyStore | None, home: Path, seed: str) -> dict[str, Any]:
    began = time.monotonic()
    shutil.rmtree(home, ignore_errors=True)
    one, failed = Round(broker, store, home, seed), None
    try:
        one.run()
        shutil.rmtree(home)
    except AssertionError as wrong:
        failed = str(wrong)
        broker.kill()  # it may be frozen or stopped
        _start(broker)
    kills = _kills(one.done)
    took = time.monotonic() - began
    _print(f"round {seed}: {kills} kills, {one.published} records, {took:.0f} s: {failed or 'fine'}")
    return {
        "round": seed,
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "records": one.published,
        "seconds": round(took),
        "done": one.done,
        "failed": failed,
    }


def _rounds(results: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in results.read_text().splitlines()] if results.exists() else []


def _kills(done: Mapping[str, int]) -> int:
    return sum(count for fault, count in done.items() if fault.startswith("SIGKILL"))


def _summarise(rounds: list[dict[str, Any]]) -> None:
    done = Counter[str]()
    for each in rounds:
        done.update(each["done"])
    kills = _kills(done)
    failed = [each["round"] for each in rounds if each["failed"] is not None]
    _print(f"{len(rounds)} rounds, {kills} kills, {sum(each['records'] for each in rounds)} records, failed: {failed}")
    for fault, count in sorted(done.items()):
        _print(f"{count:6}  {fault}")


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
