"""Plays a flag file and events through the real worker, readout and rollback rules.

As a program, it does that for each line of JSON on stdin. `make compare` runs it inside an earlier version, so it
imports only what 0.15.0 has.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.releases.scenario import microseconds_of, time_of
from benchmarks.releases.services import Event
from benchmarks.releases.worker import LocalWorker
from contracts.flags import Contract, load_contract
from readout.decide.readout import readout
from readout.observe.lake import observe
from signals.backtest import read_history
from signals.backtest.chunks import RuleChunks
from signals.backtest.replay import Replay
from signals.rules.kinds import detectors_of


class Decision(NamedTuple):
    """What the readout says at the end of a test, and what the rules would have done during it."""

    proposal: str
    reasons: list[str]
    """The readout's reason codes, each with its text."""
    verdicts: dict[str, str]
    severe_signals: list[str]
    """The rule and the variation of each."""

    @property
    def ships(self) -> bool:
        """Whether the candidate gets all users: it is expanded, and was never rolled back."""
        return self.proposal == "expand" and not any(signal.endswith("candidate") for signal in self.severe_signals)


def decide(flag_file: str, events: Sequence[Event], days: int, *, waives_guests: bool = False) -> Decision:
    """Return the decision after so many days. With `waives_guests`, all events without a unit are waived first."""
    contract = load_contract(flag_file, "flag.yaml")
    with tempfile.TemporaryDirectory(prefix="service-") as folder:
        worker = LocalWorker(Path(folder, "lake"))
        worker.use(contract, 0)
        worker.read(events, days)
        if waives_guests:
            _waive_guests(worker.lake)
        result = readout(observe(worker.lake, contract.flag_key, time_of(days)))
        return Decision(
            result.proposal,
            reasons=[f"{reason.rule}: {reason.text or reason.metric}" for reason in result.reasons],
            verdicts={row.name: row.verdict for row in result.metrics},
            severe_signals=sorted({*_find_severe_signals(worker.lake, contract, days)}),
        )


def _waive_guests(lake: Path) -> None:
    waive = ["dlq", "waive", "--all-flags", "--reason", "schema_violation", "--why", "guests"]
    settings = {"EVIDENCE_LAKE": str(lake), "EVIDENCE_BOOTSTRAP_SERVERS": "127.0.0.1:1"}  # it needs no broker
    command = [sys.executable, "-m", "evidence_pipeline", *waive]
    subprocess.run(command, env=os.environ | settings, check=True, capture_output=True)


def _find_severe_signals(lake: Path, contract: Contract, days: int) -> Iterator[str]:
    detectors = detectors_of(contract)
    history = read_history(lake, detectors, contract.version, 0, microseconds_of(days))
    for detector in detectors:
        # Few looks are enough for a rule whose evidence only adds up.
        replay = Replay(detector, RuleChunks(detector, history), max_looks=2 * days)
        for chunk in range(len(replay.chunks)):
            replay.watch_with_signals(chunk)
        yield from (
            f"{signal.rule} of {signal.variation}" for signal in replay.signals.values() if signal.severity == "severe"
        )


def main() -> None:
    for flag_file, events, days in map(json.loads, sys.stdin):
        decision = decide(flag_file, [Event(*fields, value.encode()) for *fields, value in events], days)
        print(json.dumps(decision._asdict()))


if __name__ == "__main__":
    main()
