"""Decides when a readout is computed again in the background, for the pages and for the responder.

A readout of eight days does not change in a minute. It is outdated when its flag file or its signals have changed, when
its data has grown noticeably, and after an hour.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from contracts.durations import HOUR, Instant
from contracts.flags import Contract
from readout.observe.release.checks import check_name
from readout.observe.release.gate_results import gate_directory
from signals.responses import RollbackReader
from signals.store import SignalStore
from sinks.committing.cached_files import drop_unlisted
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.folders import Folder
from sinks.health_reader import HealthReader
from sinks.storage import open_storage

MAX_DATA_GROWTH: Final = 0.1
"""The growth in records that makes a readout outdated. 10% more data narrows a confidence interval by 5%."""

MAX_AGE: Final = HOUR


class ComparisonBasis(NamedTuple):
    """What gives a comparison its meaning. A comparison with another basis decides nothing."""

    version: str
    """Of the flag file that workers use. Each stage and exclusion of a plan makes a new version."""
    state: str | None
    is_decision_due: bool
    deleted_at: Instant
    gap_count: int

    @classmethod
    def of(cls, contract: Contract, manifests: Sequence[Manifest], now: Instant) -> Self:
        return cls(
            version=contract.version,
            state=contract.state_at(now),
            is_decision_due=contract.decision_time is not None and contract.decision_time <= now,
            deleted_at=last_deletion(manifests),
            gap_count=sum(len(manifest.gaps) for manifest in manifests),
        )


@dataclass(frozen=True, slots=True)
class ReadoutInputs:
    """A summary of the data from which a flag's readout is computed."""

    at: Instant
    basis: ComparisonBasis
    records: Mapping[str, int]
    """Approximate record counts; see `_count_records`."""
    present: object = None
    """Changes with the flag's signals, rollbacks, steps or gates, or the pipeline's health."""

    @property
    def state(self) -> object:
        """All that a page must show at once."""
        return self.basis, self.present

    def outdate(self, used: "ReadoutInputs | None", growth: float = MAX_DATA_GROWTH) -> bool:
        """Return whether any part of a readout that was computed from the inputs `used` must be computed again."""
        return used is None or self.state != used.state or self.has_new_data(used, growth)

    def has_new_data(self, used: "ReadoutInputs", growth: float = MAX_DATA_GROWTH) -> bool:
        """Return whether an hour has passed, or any record count has grown by more than `growth`."""
        has_grown = any(count > used.records.get(name, 0) * (1 + growth) for name, count in self.records.items())
        return has_grown or self.at - used.at >= MAX_AGE


def last_deletion(manifests: Sequence[Manifest]) -> Instant:
    """Return when rows were last deleted on purpose; 0 if none were."""
    return max((removal.at for manifest in manifests for removal in manifest.removals), default=0)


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
        plans = self._read_plans(now)
        health = self._health.read(now)

        inputs = {}
        for contract in contracts:
            flag = contract.flag_key
            gate_count = sum(name.startswith(gate_directory(flag)) for name in gate_results)
            guard = health.guard_of(flag)
            present = (
                frozenset(signals[flag]),
                gate_count if contract.offline_gate else 0,
                plans.get(flag),
                guard.problem and guard.problem.title,
                guard.is_active,
            )
            basis = ComparisonBasis.of(contract, manifests, now)
            inputs[flag] = ReadoutInputs(now, basis, records[flag] + whole_lake_records, present)
        return inputs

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
