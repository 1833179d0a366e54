"""Plays a week of several flags, and compares the pages that on-call gets with the harm that was planted.

    python -m benchmarks.week [--days 7] [--seed 1]

The week has nights at a tenth of the traffic, ramps, rollbacks, restarts, the end of an experiment, edited flag files
and a broken one. Workers are killed all the time, and most of all when harm begins. Exits 1 if a page is missing, late,
false or repeated. Takes five minutes: event time is compressed, and the lake is in memory.
"""

import argparse
import random
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa

from benchmarks.week.plan import FLAGS, START, Flag, Harm, flag_file, traffic
from contracts.durations import HOUR
from pipeline.flags_in_use import FlagsInUse
from pipeline.runtime.clock import Clock
from pipeline.runtime.settings import Settings
from pipeline.signal_publisher import SignalPublisher
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.windows import WindowEvaluator
from signals.signal import Signal
from signals.store import SignalStore
from sinks.committing.contract_store import ContractStore
from tests.support.signals.lakes import PARTITIONS, Lake

STEP: Final = 1_800_000_000
"""µs between two looks at the rules. Signals depend on event time alone, so more looks would find the same."""

LATE: Final = 300_000_000
"""µs that the last checkpoint of a partition is behind at most: its worker was killed, and another one took over."""

KILLED: Final = 0.2
"""Chance that the worker that judges was killed since the last look; if harm begins, one in two."""


_DAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")


class _Clock(Clock):
    """The event time."""

    at = START

    def now(self) -> int:
        return self.at


class _Workers:
    """The workers of a lake: they write checkpoints, read the flag files and judge the rules."""

    def __init__(self, lake: Lake, home: Path, clock: _Clock) -> None:
        self._lake, self._home, self._clock = lake, home, clock
        self.restart()

    def restart(self) -> None:
        """Start all workers, which read the flag files."""
        self._files = FlagsInUse(self._home, ContractStore(self._lake.storage), self._clock.now)
        self._book = self._files.read()
        self.replace()

    def replace(self) -> None:
        """Start the worker that judges."""
        storage, clock = self._lake.storage, self._clock
        self._reporter = SignalPublisher(
            Settings(bootstrap_servers="127.0.0.1:1"), SignalStore(storage), clock
        )  # sends nothing
        self._reporter.set_contracts(self._book)
        store = SignalStore(storage)
        self._comparisons = ComparisonEvaluator(storage, store)
        self._evaluator = WindowEvaluator(
            storage,
            store,
            topics=lambda: self._lake.topics(clock.at),
            clock=clock.now,
            out_of_orderness=0,
        )

    def checkpoint(self, partition: int, at: int) -> None:
        events = self._lake.checkpoint(partition, at)
        reports = events.filter(pa.compute.equal(events["kind"], "guardrail"))
        if len(reports):
            self._reporter.record_severe_issues(reports.combine_chunks().to_batches(), partition)

    def judge(self) -> None:
        book = self._files.reload()
        if book is not None:
            self._book = book
            self._reporter.set_contracts(book)
        contracts = [each for each in self._book if each.rollback_rules]
        for _ in self._evaluator.evaluate(contracts):
            pass
        for _ in self._comparisons.evaluate(contracts, self._evaluator.read_through or 0):
            pass


def play(flags: Sequence[Flag], hours: float, seed: int) -> list[Signal]:
    """Return the signals of the first hours of the week, as they are at its end."""
    rng, chance, clock = np.random.default_rng(seed), random.Random(seed), _Clock()  # noqa: S311
    found = {flag.key: traffic(flag, rng, hours) for flag in flags}
    lake = Lake(pa.concat_tables([*found.values()]))
    begins = {START + int(harm.begins * HOUR) for flag in flags for harm in flag.harms}
    with tempfile.TemporaryDirectory() as home:
        files = [(flag.key, edit) for flag in flags for edit in ({0: flag_file(flag.key)} | dict(flag.files)).items()]
        edits = sorted((START + int(hour * HOUR), f"{home}/{key}.yaml", text) for key, (hour, text) in files)
        workers: _Workers | None = None
        for now in range(START + STEP, START + int(hours * HOUR) + 1, STEP):
            clock.at = now
            while edits and edits[0][0] <= now:
                _, file, text = edits.pop(0)
                Path(file).write_text(text) if text else None
            if workers is None:
                workers = _Workers(lake, Path(home), clock)
            elif (now - START) % (24 * HOUR) == 0:
                workers.restart()
            is_harmful = any(now - STEP < begin <= now for begin in begins)
            if chance.random() < (0.5 if is_harmful else KILLED):
                workers.replace()
            for partition in range(PARTITIONS):
                workers.checkpoint(partition, now - chance.randrange(LATE))
            workers.judge()
            if (now - START) % (6 * HOUR) == 0:
                sys.stderr.write(f"{(now - START) / HOUR:.0f} h\n")
    return SignalStore(lake.storage).all()


def verdict(flags: Sequence[Flag], signals: Sequence[Signal], hours: float) -> bool:
    """Print a row for each harm and each signal without one; return whether each harm has one signal, in time."""
    rest, is_fine = list(signals), True
    _write("begins", "flag", "rule", "variation", "signal after", "ends after", "")
    harms = [(flag, harm) for flag in flags for harm in flag.harms if harm.begins < hours]
    for flag, harm in sorted(harms, key=lambda each: each[1].begins):
        mine = [each for each in rest if _is_about(each, flag, harm)]
        rest = [each for each in rest if each not in mine]
        after, ends = "", ""
        if mine:
            after = _minutes((mine[0].time - START) / HOUR - harm.begins)
            ends = "continues" if mine[0].ended is None else _minutes((mine[0].ended - START) / HOUR - harm.ends)
        what = "missing" if not mine else "repeated" if len(mine) > 1 else ""
        if mine and (mine[0].time - START) / HOUR > harm.begins + harm.within / 60:
            what = f"late: {harm.within:.0f} min are allowed"
        is_fine &= not what
        _write(_clock(harm.begins), flag.key, harm.rule, harm.variation or "all", after, ends, what)
    for signal in rest:
        is_fine = False
        at, what = _clock((signal.time - START) / HOUR), f"false: {signal.summary}"
        ended = "continues" if signal.ended is None else _minutes((signal.ended - signal.time) / HOUR)
        _write(at, signal.flag_key, signal.rule, signal.variation or "all", "", ended, what)
    return is_fine


def _is_about(signal: Signal, flag: Flag, harm: Harm) -> bool:
    """Return whether the signal came during the harm, or shortly after it."""
    is_same = (signal.flag_key, signal.rule, signal.variation) == (flag.key, harm.rule, harm.variation)
    return is_same and harm.begins <= (signal.time - START) / HOUR < harm.ends + 0.05


def _clock(hour: float) -> str:
    minutes = round(hour * 60)
    return f"{_DAYS[minutes // 1_440]} {minutes // 60 % 24:02d}:{minutes % 60:02d}"


def _minutes(hours: float) -> str:
    return f"{hours * 60:.1f} min"


def _write(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=float, default=7)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    hours = 24 * options.days
    sys.exit(not verdict(FLAGS, play(FLAGS, hours, options.seed), hours))


if __name__ == "__main__":
    _main()
