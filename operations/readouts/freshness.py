"""Answers "is this readout current?" for the responder, the pages, the commands and the export. Pure.

A readout is a *comparison*, which reads the whole test, plus the *present*: signals, steps and the last hour. The
responder stores a slow comparison in the lake. Readers can then *refresh* the present, instead of recomputing both.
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

Reader = Literal["stores", "decides", "shows", "any age"]
"""What the caller of `decide` does with a readout. The command `readout --max-age` applies its own limit of age."""


@dataclass(frozen=True, slots=True)
class ReadoutInputs:
    """What a flag's readout sees at a time. Read it before the readout, so that no change in between is missed."""

    at: Instant
    test: tuple[object, ...] = ()
    """The experiment and its routes. A comparison of another test is never shown."""
    basis: tuple[object, ...] = ()
    """What gives a comparison its meaning. With another basis it is *outdated*: it is shown, but decides nothing."""
    deleted_at: Instant = 0
    present: object = None
    """Changes with the flag's signals, rollbacks, steps or gates, or the pipeline's health."""
    records: Mapping[str, int] = field(default_factory=dict)
    """Approximate record counts."""
    fingerprint: object = None
    """Changes with every record, and with the fields above. Only open pages and the export pay for reading it."""
    stored: "ReadoutInputs | None" = None
    """What the comparison in the lake has seen."""
    cost: Duration = 0
    """A comparison's CPU time, or its duration on a Dask cluster. It is an estimate until the comparison has ended."""
    duration: Duration = 0

    @classmethod
    def of(cls, contract: Contract, manifests: Sequence[Manifest], now: Instant, stored: Self | None) -> Self:
        """Return the test and the basis. Each stage and exclusion of a plan makes a new version of `contract`."""
        routes = {name: route.parts for name, route in contract.variations.items()}
        test = (contract.experiment_key, contract.control, routes)
        is_decision_due = contract.decision_time is not None and contract.decision_time <= now
        gap_count = sum(len(manifest.gaps) for manifest in manifests)
        deleted_at = last_deletion(manifests)
        basis = (contract.version, contract.state_at(now), is_decision_due, gap_count, deleted_at)
        return cls(now, test, basis, deleted_at, stored=stored)

    @property
    def state(self) -> object:
        """All that a page must show at once."""
        return self.basis, self.present


def decide(
    seen: ReadoutInputs | None,
    current: ReadoutInputs,
    reader: Reader = "shows",
    growth: float = MAX_DATA_GROWTH,
) -> Literal["use", "refresh", "recompute"]:
    """Return whether to use the readout that has `seen` some inputs, refresh the stored comparison, or recompute.

    The responder, which `stores`, replaces an outdated comparison at once. For new data, it first pauses for ten times
    the cost. A reader that `decides` takes a comparison until its replacement is an hour overdue: for 2 hours and
    2 minutes, if it took 2 minutes. A reader that only `shows` also takes an outdated comparison.
    """
    is_usable = False
    if stored := current.stored:
        age = current.at - stored.at
        pause = round(stored.cost / MAX_CPU_SHARE)
        is_outdated = stored.basis != current.basis
        if reader == "stores" and (is_outdated or (age >= pause and _has_new_data(stored, current, MAX_DATA_GROWTH))):
            return "recompute"

        is_recent = reader == "any age" or age <= max(MAX_AGE, pause) + stored.duration + MAX_AGE
        is_usable = is_recent and stored.test == current.test and (reader == "shows" or not is_outdated)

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
