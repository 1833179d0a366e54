"""Finds retention periods that are too short for a test. Workers, status, doctor and readouts all ask here.

A test needs its first units until it is decided. For example, a test runs for 21 days, and its last units are followed
for one more day. With `NOTICE`, a retention period under 25 days is too short, and 50 days are advised. If the lake
has events from before the release, they must last as long as the first units do, since they are the units' history.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import Final, Literal

from contracts.durations import DAY, Duration, Instant
from contracts.flag_files.fields import State
from contracts.flags import Contract, Metric
from contracts.releases.planned_flags import PlannedFlag
from contracts.text.formatting import duration
from contracts.times import MAX_TIME
from sinks.committing.contract_store import ContractStore
from sinks.committing.manifest import Manifest
from sinks.retention_record import RetentionPolicy
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.metrics import is_stored_in_facts

NOTICE: Final = 3 * DAY
"""A test's data must stay this long after its last metric window has ended, and after the present."""

TIME_TO_DECIDE: Final = 28 * DAY
"""How long after its last metric window a test may await its decision. The advised period includes this time."""

_COMPARED_STATES: Final[tuple[State, ...]] = ("internal", "canary", "ab")

Rows = Literal["events", "facts"]


@dataclass(frozen=True, slots=True)
class RetentionShortfall:
    """A retention period that is too short for the test of a flag."""

    flag_key: str
    rows: Rows
    period: Duration
    """The present retention period."""
    advised_days: int
    only_history: bool = False
    """Whether the test itself is kept, and only its units' history is not."""

    @property
    def text(self) -> str:
        rows = (
            "events before it, which narrow its intervals," if self.only_history else f"{self.rows} of its first units"
        )
        return (
            f"Retention of {duration(self.period)} is too short for the test of {self.flag_key}: "
            f"the {rows} do not last until its decision."
        )

    @property
    def fix(self) -> str:
        fix = f"set EVIDENCE_KEEP_{self.rows.upper()}={self.advised_days}d or more on all workers, and restart them"
        return f"{fix}; or do without them, with cuped: false in each metric" if self.only_history else fix

    def __str__(self) -> str:
        return f"{self.text} To keep them, {self.fix}."


def find_shortfalls(
    policy: RetentionPolicy,
    files: Iterable[Contract],
    store: ContractStore,
    manifests: Sequence[Manifest],
    now: Instant,
) -> list[RetentionShortfall]:
    """Return each period that is too short for a running or planned test, with the longest advice first.

    `files` are flag files as their authors wrote them, so with their release plans. Raises StorageUnavailable.
    """
    if not policy.deletes_rows:
        return []

    tested = (file for file in files if file.control and file.all_metrics)
    flags = (_TestedFlag.read(file, store, manifests) for file in tested)
    shortfalls = [shortfall for flag in flags for shortfall in flag.shortfalls(policy, now)]
    return sorted(shortfalls, key=lambda shortfall: shortfall.advised_days, reverse=True)


@dataclass(frozen=True, slots=True)
class _TestedFlag:
    """What the lake knows about the current experiment of a flag."""

    contract: Contract
    """The flag file, with states in place of a release plan."""
    planned: PlannedFlag | None
    first_fact: Instant | None
    """When the first fact began that may belong to the experiment; None if no such fact is known."""
    needs_events: bool
    """Whether facts cannot stand in for the events of every metric."""
    history_since: Instant | None
    """When the oldest events began that may be in the units' history; None if no such event is known."""

    @classmethod
    def read(cls, file: Contract, store: ContractStore, manifests: Sequence[Manifest]) -> _TestedFlag:
        planned = PlannedFlag(file, store.steps.read(file.flag_key)) if file.plan else None
        contract = planned.contract() if planned else file

        released = [release.version for release in store.releases() if release.flag_key == file.flag_key]
        newest_first = map(store.load, reversed(released))
        own = [*takewhile(lambda version: version.experiment_key == file.experiment_key, newest_first)]

        # If the file was edited late, its states also claim facts that were read under earlier experiments.
        claimed = released if contract.states else [version.version for version in own]
        starts = [start for version in claimed for start in _first_facts(manifests, version)]

        stored_under = [contract, *(version for version in own if _first_facts(manifests, version.version))]
        has_flagless_events = any(manifest.totals.get("by_unit") or manifest.deleted_names for manifest in manifests)
        needs_events = has_flagless_events or any(
            _needs_events(metric, stored_under) for metric in contract.plain_metrics
        )
        first_fact = min(starts, default=None)
        return cls(contract, planned, first_fact, needs_events, _start_of_history(contract, first_fact, manifests))

    def shortfalls(self, policy: RetentionPolicy, now: Instant) -> Iterator[RetentionShortfall]:
        ages = [*self._ages_when_complete(now)]
        if not ages:
            return

        with_history = max(ages) + self._length_before_test(now)
        advised_days = -(-(with_history + TIME_TO_DECIDE) // DAY)  # rounded up
        periods: dict[Rows, int | None] = {"events": policy.events if self.needs_events else None}
        periods["facts"] = policy.facts
        for rows, period in periods.items():
            if period is not None and period < max(ages) + NOTICE:
                yield RetentionShortfall(self.contract.flag_key, rows, period, advised_days)

        if policy.events and max(ages) + NOTICE <= policy.events < with_history + NOTICE:
            yield RetentionShortfall(self.contract.flag_key, "events", policy.events, advised_days, only_history=True)

    def _length_before_test(self, now: Instant) -> Duration:
        """Return by how much the history's first day precedes the first day of the A/B test."""
        if self.history_since is None:
            return 0
        test_start = next((since for state, since in self.contract.states if state == "ab"), None)
        start = test_start or (now if self.contract.states else self.first_fact or now)
        return max(start // DAY - self.history_since // DAY, 0) * DAY

    def _ages_when_complete(self, now: Instant) -> Iterator[int]:
        """Yield for each undecided phase the age of its first day when its last metric window ends, or now if later."""
        contract = self.contract
        window = contract.window.minimum
        if contract.state_at(now) == "cleanup":
            return

        is_stopped = self.planned is not None and self.planned.step_log.is_stopped
        if self.planned and self.planned.plan.test and (is_stopped or not self.planned.test_end):
            yield self.planned.plan.test + DAY + window  # the test is yet to come, and may end at the next midnight
        if is_stopped:
            return

        for phase in self._phases(now):
            complete_at = phase.until + window
            if now < complete_at + TIME_TO_DECIDE:
                first_day = phase.since // DAY * DAY  # retention deletes a day as soon as its start expires
                yield max(complete_at, now) - first_day

    def _phases(self, now: Instant) -> Iterator[TimeSpan]:
        """Yield the entry times of the phase that readouts compare now, and of later phases.

        A phase that no state follows lasts until now, and an A/B test at least until its decision date.
        """
        contract = self.contract
        states = contract.states or [("ab", self.first_fact or now)]
        ladder = [*states, ("offline", ALL_TIME.until)]
        begun = [state for state, since in states if state in _COMPARED_STATES and since <= now]

        for phase in _COMPARED_STATES:
            spans = [TimeSpan(since, until) for (state, since), (_, until) in pairwise(ladder) if state == phase]
            if not spans or (spans[-1].until <= now and phase != begun[-1]):
                continue

            since = max(spans[0].since, self.first_fact or 0)
            until = spans[-1].until
            if until == ALL_TIME.until:
                decision_time = contract.decision_time if phase == "ab" else None
                until = max(since, now, decision_time or 0)
            yield TimeSpan(since, until)


def _start_of_history(contract: Contract, first_fact: Instant | None, manifests: Sequence[Manifest]) -> Instant | None:
    """Return `_TestedFlag.history_since`. The manifests have the first fact of each flag, and their newer files."""
    until = contract.live_since if contract.states else first_fact
    if until is None or until == MAX_TIME or not contract.history_us:
        return None
    oldest = min((time for manifest in manifests for time in _earliest_times(manifest)), default=until)
    return max(oldest, until - contract.history_us) if oldest < until - DAY else None


def _earliest_times(manifest: Manifest) -> list[Instant]:
    """Return when a partition's facts of each flag file, its segments, and its files of events without a flag begin."""
    of_facts = (manifest.first_windows or {}).values()
    of_segments = (segment.min_event_time for segment in manifest.segments)
    of_files = (file.min_event_time for file in manifest.files if file.table == "unit_events")
    return [*of_facts, *of_segments, *filter(None, of_files)]


def _first_facts(manifests: Iterable[Manifest], version: str) -> list[int]:
    """Return when the first fact of a version of a flag file began, for each partition that has one."""
    by_partition = (manifest.first_windows or {} for manifest in manifests)
    return [starts[version] for starts in by_partition if version in starts]


def _needs_events(metric: Metric, versions: Iterable[Contract]) -> bool:
    """Return whether a metric has no value without events, given the flag files under which facts are stored."""
    if metric.table:
        return metric.table.traces_of is not None
    return metric.per_call or not all(is_stored_in_facts(metric, version) for version in versions)
