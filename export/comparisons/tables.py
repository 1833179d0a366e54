"""The tables `units`, `unit_metrics`, `segments` and `results_over_time`, with a file per experiment, and `results`."""

import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from msgspec import structs

from contracts.durations import Duration, Instant
from contracts.errors import EvidenceError, StorageUnavailable
from contracts.times import to_datetime
from export.comparisons import results_file
from export.comparisons.comparison_files import ComparisonFiles, ComparisonTask
from export.comparisons.experiments import Experiment, ExperimentReader, ExportedExperiment
from export.comparisons.results_file import ResultsFile
from export.destination.folder import TableDestination, scratch_directory
from export.lake_state import LakeState
from export.specs import OVER_TIME, RESULTS, SEGMENTS, UNIT_METRICS, UNITS, TableSpec
from operations.readout_jobs.freshness import MAX_QUICK_COST
from operations.readout_jobs.inputs import ReadoutInputsReader
from runtime.settings import Settings
from sinks.committing.lineage import read_lake_id
from sinks.storage import location_of, open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads

Speed = Literal["quick", "slow", "any"]
"""Which comparisons a lane computes."""


@dataclass
class ComparisonLane:
    """Computes one comparison at a time."""

    speed: Speed
    compute: Callable[[ComparisonTask], ComparisonFiles]
    """Raises EvidenceError."""
    problems: dict[str, str] = field(default_factory=dict)
    """Why the last comparison of a flag has failed, by flag key. A problem stays until a round ends without it."""
    new_problems: dict[str, str] = field(default_factory=dict)
    """The problems of the present round."""
    tried: set[str] = field(default_factory=set)
    """The experiments that the present round has computed, by the key of their files."""
    cpu: Duration = 0
    """The CPU time of all its comparisons so far. A comparison that has failed counts with its duration."""
    erasure: str | None = None
    """The last `evidence forget` that it has seen; None while experiments from before that one wait for their turn."""


@dataclass
class _Survey:
    """The experiments of the lake, and their state in the tables. All are by the key of their files."""

    state: LakeState
    experiments: dict[str, Experiment] = field(default_factory=dict)
    exported: dict[str, ExportedExperiment] = field(default_factory=dict)
    """Those whose files exist, and belong together."""
    current: set[str] = field(default_factory=set)
    obsolete: set[str] = field(default_factory=set)
    """Those that the tables have, but the lake has not, as after a restore."""
    unreadable: dict[str, str] = field(default_factory=dict)
    """Why a flag's experiments are not known, by flag key."""


class ComparisonsExport:
    """Brings these tables up to date, any number of times. Each lane may run in a thread of its own."""

    def __init__(self, settings: Settings, destination: TableDestination, clock: Callable[[], Instant]) -> None:
        self._settings = settings
        self._lake = location_of(settings.lake)
        self._storage = open_storage(self._lake)
        self._destination = destination
        self._clock = clock
        self._inputs = ReadoutInputsReader(self._lake)
        self._lock = threading.Lock()

    def update(self, lane: ComparisonLane, start_timer: Callable[[], Callable[[Duration], bool]]) -> bool:
        """Compute the lane's due experiments, the longest due first, and publish them. Return whether none is left.

        It stops before a comparison for whose cost there is no time, so that the others are published first.
        """
        tried, lane.tried = lane.tried, set()  # after an error, a new round begins
        reads = SharedReads()
        with self._lock, sharing_reads(reads):
            survey = self._survey()
        if lane.erasure not in {None, survey.state.erasure}:
            tried.clear()
        if not tried:
            lane.new_problems = {} if lane.speed == "slow" else dict(survey.unreadable)
        costs = {key: each.cost(survey.exported.get(key)) for key, each in survey.experiments.items()}
        untried = sorted(
            costs.keys() - tried - survey.current,
            key=lambda key: (_due_since(survey.exported.get(key)), costs[key], key),
        )
        due = [key for key in untried if lane.speed in {"any", _speed_of(costs[key])}]
        if lane.speed == "slow" and self._settings.dask_scheduler:
            # A cluster has no store, and the lane's rest does not limit its work. So each experiment pauses by itself.
            due = [key for key in due if not _may_wait(key, survey)]

        has_time = start_timer()  # only now, since a survey of many flags in a bucket may take longer than a step
        computed: dict[str, tuple[ExportedExperiment, ComparisonFiles]] = {}
        with scratch_directory() as scratch:
            for key in due:
                if computed and not has_time(costs[key]):
                    break
                tried.add(key)
                experiment = survey.experiments[key]
                began = self._clock()
                try:
                    with sharing_reads(reads):
                        computed[key] = self._compute(lane, experiment, survey, Path(scratch))
                    lane.cpu += computed[key][1].cpu
                except EvidenceError as error:
                    lane.cpu += max(self._clock() - began, 0)
                    problem = f"{experiment.key} of {experiment.flag_key} keeps its earlier rows: {error}"
                    lane.new_problems[experiment.flag_key] = problem
                    lane.problems = lane.problems | lane.new_problems
            if computed or lane.speed != "slow":
                with self._lock:
                    self._publish(survey, computed)

        waiting = [survey.exported[key] for key in survey.exported.keys() & {*due} - tried]
        lane.erasure = survey.state.erasure if all(each.erasure == survey.state.erasure for each in waiting) else None
        if tried.issuperset(due):
            lane.problems = dict(lane.new_problems)
        else:
            lane.problems = lane.problems | lane.new_problems
            lane.tried = tried
        return not lane.tried

    def erasures(self) -> set[str | None]:
        """Return the last `evidence forget` that each experiment's files reflect; None if `results` does not say."""
        with self._lock:
            return {*self._read_erasures(ResultsFile.read(self._destination.tables[RESULTS.name])).values()}

    def withdraw(self, is_overdue: Callable[[str | None], bool], erasure: str) -> list[str]:
        """Remove the units of the experiments that reflect an overdue `evidence forget`, and return their keys.

        These experiments then reflect `erasure`. Their results stay.
        """
        with self._lock:
            results = ResultsFile.read(self._destination.tables[RESULTS.name])
            overdue = {key for key, reflected in self._read_erasures(results).items() if is_overdue(reflected)}
            if not overdue:
                return []
            for spec in self._unit_tables:
                existing = self._destination.tables[spec.name].files().keys()
                self._destination.update(spec, existing, {}, kept=existing - overdue)
            for key in overdue & results.experiments.keys():
                results.withdraw(key, erasure)
            self._publish_results(results)
        return sorted(results.experiments[key].experiment_key if key in results.experiments else key for key in overdue)

    @property
    def _unit_tables(self) -> list[TableSpec]:
        """The tables with a file per experiment. Most may name a unit, if only as the value of an attribute."""
        return [spec for spec in (UNITS, UNIT_METRICS, SEGMENTS, OVER_TIME) if spec.name in self._destination.tables]

    def _read_erasures(self, results: ResultsFile) -> dict[str, str | None]:
        """Return `erasures` by the key of the files."""
        keys = (self._destination.tables[spec.name].files().keys() - {spec.empty_key} for spec in self._unit_tables)
        unknown: dict[str, str | None] = dict.fromkeys(set[str]().union(*keys))
        return unknown | {key: record.erasure for key, record in results.experiments.items()}

    def _survey(self) -> _Survey:
        tables = self._destination.tables
        records = ResultsFile.read(tables[RESULTS.name]).experiments
        files = [tables[spec.name].files() for spec in self._unit_tables]

        survey = _Survey(LakeState.read(self._storage))
        survey.experiments = {experiment.file_key: experiment for experiment in self._read_experiments(survey)}
        self._destination.claim(read_lake_id(self._storage))  # a lake that has just vanished must not seem empty

        for key, record in records.items():
            if all(key in listed and listed[key].digest == record.digest for listed in files):
                survey.exported[key] = record
            else:  # its cost still says which lane it belongs to
                survey.exported[key] = structs.replace(record, digest="")
            if key in survey.experiments and survey.experiments[key].is_current(survey.exported[key]):
                survey.current.add(key)

        in_tables = set(records).union(*files)
        of_unreadable_flags = {key for key, record in records.items() if record.flag_key in survey.unreadable}
        survey.obsolete = in_tables - survey.experiments.keys() - of_unreadable_flags
        return survey

    def _read_experiments(self, survey: _Survey) -> Iterator[Experiment]:
        reader = ExperimentReader(self._lake, survey.state)
        contracts = reader.listing.contracts
        newest = {
            contract.flag_key: contract for contract in contracts if self._destination.has_flag(contract.flag_key)
        }
        for flag_key, inputs in self._inputs.read(newest.values(), self._clock()).items():
            try:
                yield from reader.of_flag(flag_key, inputs)
            except StorageUnavailable:
                raise
            except (EvidenceError, FileNotFoundError) as error:
                survey.unreadable[flag_key] = f"{flag_key} keeps its earlier rows: {error}"

    def _compute(
        self, lane: ComparisonLane, experiment: Experiment, survey: _Survey, scratch: Path
    ) -> tuple[ExportedExperiment, ComparisonFiles]:
        began = self._clock()
        files = lane.compute(ComparisonTask(self._settings, experiment, to_datetime(began), scratch))
        duration = self._clock() - began
        cost = duration if self._settings.dask_scheduler else files.cpu
        exported = ExportedExperiment(
            flag_key=experiment.flag_key,
            experiment_key=experiment.key,
            digest=files.digest,
            inputs=replace(experiment.inputs, present=None, stored=None, cost=cost, duration=duration),
            days=files.days,
            watermarks=files.watermarks,
            is_running=files.is_running,
            erasure=survey.state.erasure,
            complete_through=survey.state.complete_through,
            is_removed=experiment.is_removed,
        )
        return exported, files

    def _publish(self, survey: _Survey, computed: Mapping[str, tuple[ExportedExperiment, ComparisonFiles]]) -> None:
        """Publish the units first, and `results` last: an export that is killed between them computes them again.

        It reads the tables anew, since another lane or export may have changed them after the survey.
        """
        results = ResultsFile.read(self._destination.tables[RESULTS.name])
        for spec in self._unit_tables:
            existing = self._destination.tables[spec.name].files().keys()
            new = {key: files.paths[spec.name] for key, (_, files) in computed.items()}
            self._destination.update(spec, existing, new, kept=existing - survey.obsolete)

        results.experiments = dict(_confirm(results.experiments, survey))
        for key, (record, files) in computed.items():
            results.experiments[key] = record
            results.rows[key] = files.results
        self._publish_results(results)

    def _publish_results(self, results: ResultsFile) -> None:
        existing = self._destination.tables[RESULTS.name].files()
        if results_file.KEY not in existing or existing[results_file.KEY].digest != results.digest:
            with scratch_directory() as scratch:
                path = Path(scratch, "results.parquet")
                results.write(path)
                self._destination.update(RESULTS, existing, {results_file.KEY: path}, kept=())


def _due_since(exported: ExportedExperiment | None) -> tuple[Instant, Instant]:
    """Return a key that sorts experiments by when they were last found current. Those without rows come first."""
    return (exported.complete_through or 0, exported.inputs.at) if exported else (0, 0)


def _speed_of(cost: Duration) -> Speed:
    return "slow" if cost > MAX_QUICK_COST else "quick"


def _may_wait(key: str, survey: _Survey) -> bool:
    """Return whether an experiment's files are complete, have no forgotten ID, and are recent enough."""
    exported = survey.exported.get(key)
    if exported is None or not exported.digest or exported.erasure != survey.state.erasure:
        return False
    return survey.experiments[key].may_wait(exported)


def _confirm(records: Mapping[str, ExportedExperiment], survey: _Survey) -> Iterator[tuple[str, ExportedExperiment]]:
    """Yield the records that stay. Those that the survey has found current are complete through its time."""
    for key, record in records.items():
        changes: dict[str, object] = {}
        if key in survey.current and record == survey.exported[key]:
            changes = {"erasure": survey.state.erasure, "complete_through": survey.state.complete_through}
        if key in survey.experiments and survey.experiments[key].is_removed:
            changes["is_removed"] = True
        if key not in survey.obsolete:
            yield key, structs.replace(record, **changes)
