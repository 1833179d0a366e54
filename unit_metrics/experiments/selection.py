"""Opens the days of a flag that one experiment needs, so that a readout's cost does not grow with the flag's age.

These are the experiment's own days, and the metric windows of its last units. The newest experiment also needs the
flag's latest traffic. For example, a readout of the 10th of 52 weekly releases reads week 10, and most of week 11.

An event is a copy if its ID was used within the longest metric window before it, so the days begin that long before
the first live state. Those that belong to the previous experiment are read only if they share IDs with this one. A
year of control alone before a test is skipped, and so is a year in the state `decision` after it.

A finished experiment *closes* after `CORRECTION_PERIOD` and a metric window, or after the last correction of its
outcomes. Later versions are left out, also if a selected file has them, so that neither the files' layout, later
traffic nor the next experiment changes its result.

The flag files give a first estimate. If the traffic does not show the neighbouring experiments at its edges, the
margin grows until it does, or until all files are read.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Final, Self

import pyarrow as pa

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.flags import Contract
from contracts.times import MAX_TIME
from sinks.committing.contract_store import planned_flag, releases_of
from sinks.snapshot import LakeSnapshot, longest_window_of
from sinks.storage import open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.experiments.calendar import RECENT, ExperimentCalendar, cleanup_start, start_of_last_state
from unit_metrics.experiments.experiment import FlagExperiment, newest_contract
from unit_metrics.experiments.late_corrections import find_last_correction
from unit_metrics.experiments.reused_ids import has_reused_ids
from unit_metrics.experiments.skipped_calls import find_served_variations
from unit_metrics.experiments.survey import FlagSurvey
from unit_metrics.experiments.traffic import TrafficQuery
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import LakePart, SnapshotReader

FIRST_MARGIN: Final = 12 * HOUR
_MARGIN_GROWTH: Final = 6

CORRECTION_PERIOD: Final = 4 * DAY
"""How long after its end an experiment reads all files. Manifests name the files with corrections since format 11."""


@contextmanager
def open_experiment(
    flag: LakePart,
    key: str | None = None,
    newer: Contract | None = None,
    open_engine: OpenEngine = LocalEngine,
    progress: Progress = no_progress,
) -> Iterator[tuple[SnapshotReader, FlagExperiment]]:
    """Yield a reader and the experiment with this key, or the newest one.

    `flag` has all files of one flag. `newer` is a flag file that no worker has read yet. Raises UnknownExperiment.
    """
    calendar = _read_calendar(flag, newer)
    days = _ExperimentDays.estimate(calendar, key, flag).with_reused_ids(flag)

    with open_engine() as engine:
        while True:
            days = days.with_late_corrections(flag)
            with SnapshotReader.open(flag, lambda: nullcontext(engine), progress, days.selection) as reader:
                experiment = FlagExperiment.read(reader, calendar, days.contract, days.covered)
                wider = days.widened_for(experiment, flag)
                if wider is None:
                    yield reader, experiment
                    return
            days = wider


@contextmanager
def open_present(
    flag: LakePart, traffic: pa.Table, covered: TimeSpan, since: Instant
) -> Iterator[tuple[SnapshotReader, FlagExperiment]]:
    """Yield a reader of the newest experiment's records from a time on, and the experiment, surveyed only for traffic.

    `traffic` and `covered` are those of an earlier survey, so the earlier days need not be read.
    """
    calendar = _read_calendar(flag, None)
    contract = newest_contract(calendar.versions, None)
    with SnapshotReader.open(flag, LocalEngine, selection=TimeSelection([(since, ALL_TIME.until)])) as reader:
        query = TrafficQuery.of(reader.metadata, contract.flag_key, calendar.route_settings)
        counts = query.update(traffic, reader, since)
        survey = FlagSurvey(counts, events={}, closed=(), attributes={}, part_calls=(), joins_by_trace=False, checks={})
        yield reader, FlagExperiment.of(survey, flag.snapshot, calendar, contract, covered)


def count_experiment_rows(flag: LakePart) -> int:
    """Estimate from the manifests how many rows a readout of the newest experiment reads."""
    days = _ExperimentDays.estimate(_read_calendar(flag, None), None, flag)
    return flag.snapshot.during(days.selection).rows


def covering(reader: SnapshotReader, span: TimeSpan) -> AbstractContextManager[SnapshotReader]:
    """Return a reader that has the records of a span. It is the same reader if that has them already."""
    selection = reader.whole.snapshot.selection
    if selection is None or any(since <= span.since and span.until <= until for since, until in selection.spans):
        return nullcontext(reader)
    return reader.reopen(TimeSelection([span]))


def had_current_route(reader: SnapshotReader, experiment: FlagExperiment, variation: str, time: Instant) -> bool:
    """Return whether a variation has run its current route ever since a time, which may be in a skipped day.

    The flag files cannot tell, since a deployment may come before or after the edit. The days around that time usually
    show a replaced route. Only if they do not, all later days are read, up to a past experiment's close.
    """
    if time - DAY >= experiment.covered.since or experiment.covered.since == ALL_TIME.since:
        if experiment.had_current_route(variation, time):
            return True
        if time < experiment.covered.until or experiment.lacks_latest_calls:
            return False  # otherwise the route may have begun in the skipped days after the test

    until = experiment.covered.until if experiment.lacks_latest_calls else ALL_TIME.until
    for span in (TimeSpan(time - DAY, time + DAY), TimeSpan(time - DAY, until)):
        with reader.reopen(TimeSelection([span])) as days:
            earlier = FlagExperiment.read(days, experiment.calendar, experiment.contract, span)
        if not earlier.had_current_route(variation, time):
            return False
    return True


@dataclass(frozen=True)
class _ExperimentDays:
    """An estimate of the days that an experiment needs."""

    calendar: ExperimentCalendar
    contract: Contract
    snapshot: LakeSnapshot
    needed_since: Instant
    """The experiment's earlier traffic decides nothing."""
    ended_at: Instant
    """When `cleanup` or the next experiment began, whichever was first; `ALL_TIME.until` if neither has."""
    margin_before: Duration
    margin_after: Duration
    with_later_versions: bool = False
    corrected_until: Instant = 0
    skips_decision: bool = True

    @classmethod
    def estimate(cls, calendar: ExperimentCalendar, experiment: str | None, flag: LakePart) -> Self:
        contract = newest_contract(calendar.versions, experiment)
        ended_at = min(cleanup_start(contract), calendar.span_of(contract.experiment_key).until)
        margin_after = max(FIRST_MARGIN, CORRECTION_PERIOD)
        return cls(
            calendar, contract, flag.snapshot, _needed_since(contract, flag), ended_at, FIRST_MARGIN, margin_after
        )

    @property
    def covered(self) -> TimeSpan:
        """The span in which all calls are read with their metric windows. It is open where nothing is skipped."""
        first_day = (self.needed_since - self.margin_before) // DAY * DAY
        since = max(self._declared.since - self.margin_before, first_day)
        if since <= self.snapshot.time_limits[0]:
            since = ALL_TIME.since

        # The flag's last events may be a day and a fact window later than `time_limits` says.
        last_event = self.snapshot.time_limits[1] + DAY + self.snapshot.fact_window
        skipped_until = last_event if self._is_past else self._latest.since
        if self._read_until >= skipped_until:
            return TimeSpan(since, ALL_TIME.until)
        return TimeSpan(since, self._read_until - self._window)

    @property
    def selection(self) -> TimeSelection:
        since, until = self.covered
        if self._is_past:
            spans = [TimeSpan(since, self._read_until)]
        else:
            spans = [TimeSpan(since, until + self._window), self._latest]
        return TimeSelection(spans, self.with_later_versions, self._closed_at)

    def with_reused_ids(self, flag: LakePart) -> Self:
        """Return an estimate with a whole metric window of the previous experiment, if this one reuses its IDs."""
        start = max(self._declared.since, _live_since(self.contract, self.snapshot))
        window = longest_window_of(self.contract)
        skipped = TimeSpan(max(start - window, 0), self.covered.since)
        if not skipped.length or not has_reused_ids(flag, skipped, start, min(start + window, self._read_until)):
            return self
        return replace(self, margin_before=self._declared.since - skipped.since)

    def with_late_corrections(self, flag: LakePart) -> Self:
        """Return an estimate that reaches to the last correction of the experiment's outcomes.

        The days before that correction are needed too, since a later use of the same ID would be its original.
        """
        if self._closed_at is None and self.covered.until == ALL_TIME.until:
            return self
        last_correction = find_last_correction(flag, TimeSpan(self.covered.since, self._earliest_close))
        return self if last_correction is None else replace(self, corrected_until=last_correction + 1)

    def widened_for(self, experiment: FlagExperiment, flag: LakePart) -> Self | None:
        """Return a wider estimate; None if the traffic confirms this estimate."""
        if not self._shows_start(experiment):
            return replace(self, margin_before=self.margin_before * _MARGIN_GROWTH)
        if not self._shows_end(experiment, flag):
            return replace(self, margin_after=self.margin_after * _MARGIN_GROWTH)

        observed_end = min(cleanup_start(self.contract), experiment.span.until)
        if observed_end - FIRST_MARGIN > self.ended_at:  # the next flag file was deployed late
            return replace(self, ended_at=observed_end)

        if _needs_milder_events(experiment):
            wider = replace(self, needed_since=ALL_TIME.since, skips_decision=False)
            if wider.covered != self.covered:
                return wider

        if experiment.survey.has_versions and not self.with_later_versions:
            wider = replace(self, with_later_versions=True)
            if (
                self._closed_at
                or self.snapshot.during(wider.selection).rows > self.snapshot.during(self.selection).rows
            ):
                return wider
        return None

    def _shows_start(self, experiment: FlagExperiment) -> bool:
        """Return whether an earlier experiment had calls in the margin before the declared start.

        If that start is in the skipped days, no earlier experiment may have calls in the days that were read.
        """
        if self.covered.since == ALL_TIME.since:
            return True
        earlier = self.calendar.before(self.contract.experiment_key)
        margin = TimeSpan(self.covered.since, self._declared.since)
        if not margin.length:
            return not experiment.has_calls_under(earlier, self.covered)
        return experiment.has_calls_under(earlier, margin)

    def _shows_end(self, experiment: FlagExperiment, flag: LakePart) -> bool:
        """Return whether a later experiment has taken over in the margin after the declared end."""
        if self.covered.until == ALL_TIME.until or self._finished_at:
            return True
        if self._decided_at:
            return self._shows_last_calls(experiment, flag, self._decided_at)
        margin = TimeSpan(self._declared.until, self.covered.until)
        has_successor = experiment.has_calls_under(self.calendar.after(self.contract.experiment_key), margin)
        return has_successor and experiment.span.until <= margin.until

    def _shows_last_calls(self, experiment: FlagExperiment, flag: LakePart, decided_at: Instant) -> bool:
        """Return whether each variation has stopped for good soon after the decision, or has run in the last week.

        The checks of recent traffic look at the last days in which both variations ran.
        """
        traffic = experiment.traffic
        names = self.contract.variations
        last_calls = {name: traffic.last[traffic.is_variation(name)].max(initial=0) for name in names}
        stopped = {name for name in names if last_calls[name] < self.snapshot.time_limits[1] - RECENT}
        if any(last_calls[name] >= decided_at + self.margin_after // 2 for name in stopped):
            return False
        skipped = TimeSpan(self.covered.until, self._latest.since)
        return not stopped or stopped.isdisjoint(find_served_variations(flag, skipped))

    @property
    def _decided_at(self) -> Instant | None:
        """When the state `decision` began, if the newest experiment is still in it, and its days may be skipped."""
        since = start_of_last_state(self.contract, "decision")
        return since if self.skips_decision and since < self.ended_at == ALL_TIME.until else None

    @property
    def _declared(self) -> TimeSpan:
        return self.calendar.span_of(self.contract.experiment_key)

    @property
    def _is_past(self) -> bool:
        return self._declared.until != ALL_TIME.until

    @property
    def _closed_at(self) -> Instant | None:
        """The event time from which nothing changes the experiment's metrics; None until its end is declared.

        It does not follow `margin_after`, which depends on when the next experiment gets its first traffic.
        """
        return None if self.ended_at == ALL_TIME.until else max(self._earliest_close, self.corrected_until)

    @property
    def _earliest_close(self) -> Instant:
        return (self._decided_at or self.ended_at) + CORRECTION_PERIOD + self._window

    @property
    def _read_until(self) -> Instant:
        """The end of the experiment's days: its close, or the end of the search for its successor's first calls."""
        if self._decided_at:
            return max(self._decided_at + self.margin_after + self._window, self.corrected_until)
        if self._closed_at is None:
            return ALL_TIME.until
        declared_end = self._finished_at or self._declared.until
        return max(self._closed_at, declared_end + self.margin_after + self._window)

    @property
    def _finished_at(self) -> Instant | None:
        return self.calendar.finished_at(self.contract)

    @property
    def _window(self) -> Duration:
        """How long the last units are followed. Beyond a `minimumWindow`, visits count only during the test."""
        return max((metric.window.minimum for metric in self.contract.plain_metrics), default=self.contract.window_us)

    @property
    def _latest(self) -> TimeSpan:
        """The flag's latest traffic.

        In the state `decision`, the week before a variation's last call is judged, and its copies must be found too.
        """
        judged = RECENT + longest_window_of(self.contract) if self._decided_at else 0
        return TimeSpan(self.snapshot.time_limits[1] - RECENT - judged, ALL_TIME.until)


def _live_since(contract: Contract, snapshot: LakeSnapshot) -> Instant:
    """Return when the first live state began; if it has not, the time of the flag's last events."""
    return min(contract.live_since, snapshot.time_limits[1])


def _needed_since(contract: Contract, flag: LakePart) -> Instant:
    """Return from when an experiment's own traffic may have copies of its events, or belong to its units' history.

    A release plan starts a candidate by itself only if no user has ever had it, so that takes all days.
    """
    if contract.live_since == MAX_TIME and _starts_by_itself(flag):
        return ALL_TIME.since
    return _live_since(contract, flag.snapshot) - max(longest_window_of(contract), contract.history_us, RECENT)


def _needs_milder_events(experiment: FlagExperiment) -> bool:
    """Return whether one milder event, on any day of the experiment, would put a check's low values in doubt."""
    declared = experiment.contract.flag.findings
    undeclared = (counts for name, counts in experiment.survey.checks.items() if name not in declared)
    return any(counts.low_values and not counts.milder for counts in undeclared)


def _starts_by_itself(flag: LakePart) -> bool:
    storage = open_storage(flag.location)
    releases = releases_of(storage, flag.snapshot.contracts[0].flag_key)
    planned = planned_flag(storage, releases[-1]) if releases else None
    return planned is not None and planned.next_stage in planned.plan.automatic


def _read_calendar(flag: LakePart, newer: Contract | None) -> ExperimentCalendar:
    versions = [*flag.snapshot.contracts]
    if newer:
        versions.append(newer)

    releases = releases_of(open_storage(flag.location), versions[0].flag_key)
    first_written_at = {release.version: release.changed_at for release in reversed(releases)}
    return ExperimentCalendar(versions, first_written_at)
