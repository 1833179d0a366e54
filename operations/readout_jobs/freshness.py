"""Answers "is this readout current?" for the responder, the pages, the commands and the export. Pure.

A readout is a *comparison*, which reads the whole test, plus the *present*: signals, steps and the last hour. The
responder stores a slow comparison in the lake. Readers can then *refresh* the present, instead of recomputing both.

A new comparison computes only the units that have changed; see `unit_metrics.cache.store`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, Self

from contracts.durations import HOUR, SECOND, Duration, Instant
from contracts.flags import Contract
from sinks.committing.manifest import Manifest

MAX_DATA_GROWTH: Final = 0.1
"""The growth in records that counts as new data. 10% more data narrows a confidence interval by 5%."""

MAX_AGE: Final = HOUR
"""No readout is current for longer, since forecasts and waiting times follow the clock."""

MAX_CPU_SHARE: Final = 0.1
"""The share of one core for the routine readouts of small flags, and for each flag's stored comparisons."""

MAX_QUICK_COST: Final = 30 * SECOND
"""Slower readouts take turns in a lane of their own, so that no quick readout waits for them."""

Purpose = Literal["store", "decide", "show", "inspect"]
"""What the caller of `choose_refresh` does with a readout. `readout --max-age` inspects, with its own limit of age."""


@dataclass(frozen=True, slots=True)
class ComparedRoutes:
    """An experiment and its routes. A comparison of other routes is never shown."""

    experiment_key: str | None = None
    control: str | None = None
    routes: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ComparisonBasis:
    """What gives a comparison its meaning. With another basis it is *outdated*: it is shown, but decides nothing."""

    contract_version: str = ""
    state: str | None = None
    is_decision_due: bool = False
    gap_count: int = 0
    deleted_at: Instant = 0
    """When rows were last deleted on purpose."""
    waiver_count: int = 0


@dataclass(frozen=True, slots=True)
class FlagPresent:
    """What a readout shows besides its comparison. The fields are only compared, to notice a change."""

    signals: frozenset[object] = frozenset()
    gate_count: int = 0
    plan: object = None
    guard_problem: str | None = None
    is_guarded: bool = False


@dataclass(frozen=True, slots=True)
class ReadoutInputs:
    """What a flag's readout sees at a time. Read it before the readout, so that no change in between is missed."""

    at: Instant
    test: ComparedRoutes = field(default_factory=ComparedRoutes)
    basis: ComparisonBasis = field(default_factory=ComparisonBasis)
    present: FlagPresent | None = None
    """None in the inputs of a stored comparison."""
    records: Mapping[str, int] = field(default_factory=dict)
    """Approximate record counts."""
    fingerprint: object = None
    """Changes with every record, and with the fields above. Only open pages and the export pay for reading it."""
    stored: ReadoutInputs | None = None
    """What the comparison in the lake has seen."""
    cost: Duration = 0
    """A comparison's CPU time, or its duration on a Dask cluster. It is an estimate until the comparison has ended."""
    duration: Duration = 0

    @classmethod
    def of(
        cls, contract: Contract, manifests: Sequence[Manifest], waiver_count: int, now: Instant, stored: Self | None
    ) -> Self:
        """Return the test and the basis. Each stage and exclusion of a plan makes a new version of `contract`."""
        routes = {name: route.parts for name, route in contract.variations.items()}
        test = ComparedRoutes(contract.experiment_key, contract.control, routes)
        is_decision_due = contract.decision_time is not None and contract.decision_time <= now
        gap_count = sum(len(manifest.gaps) for manifest in manifests)
        basis = ComparisonBasis(
            contract.version, contract.state_at(now), is_decision_due, gap_count, last_deletion(manifests), waiver_count
        )
        return cls(now, test, basis, stored=stored)

    @property
    def state(self) -> tuple[ComparisonBasis, FlagPresent | None]:
        """All that a page must show at once."""
        return self.basis, self.present


def choose_refresh(
    seen: ReadoutInputs | None,
    current: ReadoutInputs,
    purpose: Purpose = "show",
    growth: float = MAX_DATA_GROWTH,
) -> Literal["use", "refresh", "recompute"]:
    """Return whether to use the readout that has `seen` some inputs, refresh the stored comparison, or recompute.

    To `store`, as the responder does, an outdated comparison is replaced at once. For new data, there is first a pause
    of ten times its cost. To `decide`, a comparison is used until its replacement is an hour overdue: for 2 hours and
    2 minutes, if it took 2 minutes. To `show`, an outdated comparison is used too.
    """
    is_usable = False
    if stored := current.stored:
        age = current.at - stored.at
        pause = round(stored.cost / MAX_CPU_SHARE)
        is_outdated = stored.basis != current.basis
        if purpose == "store" and (is_outdated or (age >= pause and _has_new_data(stored, current, MAX_DATA_GROWTH))):
            return "recompute"

        is_recent = purpose == "inspect" or age <= max(MAX_AGE, pause) + stored.duration + MAX_AGE
        is_usable = is_recent and stored.test == current.test and (purpose == "show" or not is_outdated)

    if seen and not _has_changed(seen, current, growth):
        return "use"
    return "refresh" if is_usable else "recompute"


def last_deletion(manifests: Sequence[Manifest]) -> Instant:
    """Return when rows were last deleted on purpose; 0 if none were."""
    return max((removal.at for manifest in manifests for removal in manifest.removals), default=0)


def _has_changed(seen: ReadoutInputs, current: ReadoutInputs, growth: float) -> bool:
    if current.fingerprint is not None:
        return current.fingerprint != seen.fingerprint or current.at - seen.at >= MAX_AGE
    return current.state != seen.state or current.stored != seen.stored or _has_new_data(seen, current, growth)


def _has_new_data(seen: ReadoutInputs, current: ReadoutInputs, growth: float) -> bool:
    has_grown = any(count > seen.records.get(name, 0) * (1 + growth) for name, count in current.records.items())
    return has_grown or current.at - seen.at >= MAX_AGE
