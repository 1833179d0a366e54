"""Reads what the readouts of flags would see now, from manifests and listings."""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from contracts.durations import DAY, MINUTE, Duration, Instant
from contracts.flags import Contract
from operations.readout_jobs.freshness import FlagPresent, ReadoutInputs
from operations.readout_jobs.stored import read_stored
from readout.observe.release.checks import check_name
from readout.observe.release.gate_results import gate_directory
from signals.answers import answer_files
from signals.responses import RollbackReader
from signals.store import SignalStore
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.folders import Folder
from sinks.health_reader import HealthReader
from sinks.snapshot import count_recent_rows
from sinks.storage import open_storage
from sinks.waivers import count_waivers

COST_PER_ROW: Final[Duration] = 3
_USUAL_TEST: Final = 28 * DAY
"""A comparison's cost is estimated from the rows of this many days."""


class ReadoutInputsReader:
    """Reads the `ReadoutInputs` of flags for a long-running process.

    It also evicts files from the process's cache once the lake has deleted them.
    """

    def __init__(self, lake: str, health: HealthReader | None = None) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._signals = SignalStore(self._storage)
        self._rollbacks = RollbackReader(self._storage)
        self._contracts = ContractStore(self._storage)
        self._health = health or HealthReader(self._storage)
        self._rows: dict[str, int] = {}
        self._rows_at = 0
        self.manifests: Sequence[Manifest] = ()
        """The snapshot of the last read."""

    def read(self, contracts: Collection[Contract], now: Instant) -> dict[str, ReadoutInputs]:
        """Return the inputs of each flag, from one snapshot of the manifests."""
        manifests = newest_manifests(self._storage)
        self.manifests = manifests
        drop_unlisted(self._lake, manifests)
        records = _count_records(manifests)
        whole_lake_records = records[None]
        signals = self._read_signals(now)
        has_gates = any(contract.offline_gate for contract in contracts)
        gate_results = self._storage.list(Folder.GATES) if has_gates else []
        waiver_count = count_waivers(self._storage)
        plans = self._read_plans(now)
        health = self._health.read(now)
        rows = self._estimate_rows({contract.flag_key for contract in contracts}, now)

        inputs = {}
        for contract in contracts:
            flag = contract.flag_key
            gate_count = sum(name.startswith(gate_directory(flag)) for name in gate_results)
            problem = health.hold_of(flag)
            present = FlagPresent(
                signals=frozenset([*signals[flag], *answer_files(self._signals.listed_files, flag)]),
                gate_count=gate_count if contract.offline_gate else 0,
                plan=plans.get(flag),
                guard_problem=problem.title if problem else None,
                is_guarded=health.guard_of(flag).is_active,
            )
            stored = read_stored(self._storage, flag)
            inputs[flag] = replace(
                ReadoutInputs.of(contract, manifests, waiver_count, now, stored.inputs if stored else None),
                present=present,
                records=records[flag] + whole_lake_records,
                cost=stored.inputs.cost if stored else rows[flag] * COST_PER_ROW,
            )
        return inputs

    def _estimate_rows(self, flags: set[str], now: Instant) -> Mapping[str, int]:
        """Return the rows of a usual test, by flag. They are counted rarely, because that reads the archives."""
        if now >= self._rows_at + 10 * MINUTE or not flags <= self._rows.keys():
            self._rows = count_recent_rows(self._storage, self.manifests, flags.union(self._rows), now - _USUAL_TEST)
            self._rows_at = now
        return self._rows

    def _read_plans(self, now: Instant) -> dict[str, Hashable]:
        """Return, by flag, a tuple that changes with its plan, its steps and the responder's findings."""
        latest = {release.flag_key: release.plan for release in self._contracts.releases()}
        plans = {flag: version for flag, version in latest.items() if version}
        if not plans:
            return {}
        steps = self._contracts.steps
        steps.refresh()
        withdrawn = self._contracts.withdrawals.withdrawn(now)
        checks = self._storage.versions(Folder.RELEASE_CHECKS)
        return {
            flag: (version, version in withdrawn, steps.known(flag), checks.get(check_name(flag)))
            for flag, version in plans.items()
        }

    def _read_signals(self, now: Instant) -> defaultdict[str, list[Hashable]]:
        """Return, by flag, a tuple for each signal that changes when it ends, is acknowledged or is rolled back."""
        acknowledgements = {key: review.acknowledgement for key, review in self._signals.reviews().items()}
        by_flag = defaultdict[str, list[Hashable]](list)
        signals = [*self._signals.known()]
        rollbacks = self._rollbacks.read() if signals else {}
        for signal in signals:
            by_flag[signal.flag_key].append(
                (
                    signal.id,
                    signal.ended,
                    signal.is_open(now),
                    acknowledgements.get(signal.id),
                    rollbacks.get(signal.id),
                )
            )
        return by_flag


def _count_records(manifests: Sequence[Manifest]) -> defaultdict[str | None, Counter[str]]:
    """Estimate each flag's number of records from the offset ranges in which its contract versions were used.

    The key None has the record counts of the whole lake, by fate.
    """
    counts = defaultdict[str | None, Counter[str]](Counter)
    for manifest in manifests:
        for fate, count in manifest.totals.items():
            main_fate, _, _ = fate.partition(".")  # `refused.not_json` counts as `refused`
            counts[None][main_fate] += count
        for version, use in manifest.contracts.items():
            for topic, (first, last) in use.offsets.items():
                counts[use.flag_key][f"{version} {topic}"] += last - first + 1
    return counts
