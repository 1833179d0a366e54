"""Computes the rows of one experiment, from the readout's own entries. A child process can run it."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from contracts.times import to_microseconds
from contracts.wire.columns import TIMESTAMP
from export.comparisons.experiments import Experiment, SeenWatermark
from export.destination.table import write_file
from export.specs import OVER_TIME, SEGMENTS, UNIT_METRICS, UNITS, TableSpec
from operations.readout_jobs.compute import choose_engine
from operations.results.tables import metrics_table, over_time_table, segments_table
from readout.decide.assessment import state_of
from readout.decide.explain.explanation import headline, summary
from readout.decide.readout import readout
from readout.observe.candidates import outside_final_analysis
from readout.observe.comparison import select_uncompared_units
from readout.observe.lake import observe_snapshot
from readout.observed import ObservedRelease, metrics_by_role
from readout.result import BaseReadout, FullReadout
from runtime.settings import Settings
from sinks.time_selection import TimeSelection
from unit_metrics.cohorts.measurement import time_until_due
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.calendar import look_back
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.spans import ALL_TIME
from unit_metrics.tasks.progress import Progress, no_progress
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment
from unit_metrics.views.unit_tables import LeftOut, unit_rows, value_rows

_ENDED_STATES: Final = frozenset({"decision", "cleanup"})


class ComparisonFiles(NamedTuple):
    """The rows of an experiment, and what `ExportedExperiment` needs to know of their computation."""

    paths: Mapping[str, Path]
    """The temporary files, by table."""
    results: pa.Table
    """Its rows of `results`, without `complete_through`."""
    digest: str
    days: TimeSelection | None
    watermarks: Sequence[SeenWatermark]
    is_running: bool
    cpu: Duration = 0


@dataclass(frozen=True)
class ComparisonTask:
    """Writes an experiment's files to a directory."""

    settings: Settings
    experiment: Experiment
    now: datetime
    directory: Path

    def __call__(self, progress: Progress = no_progress) -> ComparisonFiles:
        began = time.process_time()
        experiment = self.experiment
        engine = choose_engine(self.settings, experiment.flag_key, None if experiment.is_newest else experiment.key)
        files = read_experiment(
            experiment.lake,
            experiment.flag_key,
            self._read,
            experiment=experiment.key,
            open_engine=engine,
            progress=progress,
            is_repeated=experiment.is_newest,
        )
        return files._replace(cpu=round((time.process_time() - began) * 1_000_000))

    def _read(self, reader: SnapshotReader, experiment: FlagExperiment) -> ComparisonFiles:
        has_successor = experiment.span.until != ALL_TIME.until
        days = _own_days(reader, experiment) if has_successor else None
        digest, watermarks = self.experiment.basis(days)  # before any row is read, so that no later change is missed
        observed, population = observe_snapshot(reader, experiment, self.now, with_ids=True)
        result = readout(observed)

        reader.progress("Exporting units", None)
        if population:
            units = population.units_by_variation()
        else:
            units = select_uncompared_units(reader, experiment, observed.phase, with_ids=True)
        listed = experiment.contract.attributes
        ended_at = pa.scalar(_end_of_test(experiment, observed), TIMESTAMP)
        unit_tables = (
            rows.append_column("counts_until", pa.repeat(ended_at, len(rows)))
            for members in units.values()
            for rows in unit_rows(members, listed)
        )
        paths = {
            UNITS.name: self._write(UNITS, digest, _with_texts(unit_tables, state=observed.phase)),
            UNIT_METRICS.name: self._write(UNIT_METRICS, digest, _read_values(population, observed, result)),
            SEGMENTS.name: self._write(SEGMENTS, digest, [segments_table(result)]),
            OVER_TIME.name: self._write(OVER_TIME, digest, [over_time_table(result)]),
        }

        state = state_of(experiment.contract, observed)
        in_words = {"headline": headline(result), "explanation": summary(result)}
        [results] = _with_texts([metrics_table(result)], state=state, owner=experiment.contract.owner, **in_words)
        seen = _with_next_window_ends(watermarks, experiment, observed.planned_end)
        return ComparisonFiles(paths, results, digest, days, seen, state not in _ENDED_STATES)

    def _write(self, spec: TableSpec, digest: str, pieces: Iterable[pa.Table]) -> Path:
        path = self.directory / f"{spec.name}-{self.experiment.file_key}.parquet"
        complete = _with_texts(pieces, flag_key=self.experiment.flag_key, experiment_key=self.experiment.key)
        write_file(path, spec, digest, complete)
        return path


def _end_of_test(experiment: FlagExperiment, observed: ObservedRelease) -> Instant | None:
    """Return when the compared stage ended, or control or the last candidate stopped for good; None until then."""

    def stop_of(variation: str, burst: float) -> Instant:
        stops = experiment.stops_of(variation, burst)
        return stops[-1].since if stops and stops[-1].until == ALL_TIME.until else ALL_TIME.until

    control = experiment.contract.control or ""
    ends_of_comparisons = (
        min(stop_of(name, stats.calls.burst), stop_of(control, stats.calls.burst))
        for name, stats in observed.candidates.items()
    )
    stage = experiment.spans_of_states([observed.phase]) or [experiment.span]
    end = min(stage[-1].until, max(ends_of_comparisons, default=ALL_TIME.until))
    return None if end == ALL_TIME.until else end


def _read_values(
    population: ExperimentPopulation | None, observed: ObservedRelease, result: BaseReadout
) -> Iterator[pa.Table]:
    """Yield the values behind each figure of the readout. A source that the readout finds unusable gives no values."""
    if population is None:
        return
    rows = result.metrics if isinstance(result, FullReadout) else ()
    final = {(row.variation, row.name) for row in rows if row.is_final}

    for candidate, stats in observed.candidates.items():
        left_out: LeftOut = {}
        for metric in metrics_by_role(population.experiment.contract):
            if observed.planned_end and (candidate, metric.name) in final:
                left_out[metric] = outside_final_analysis(stats.periods, to_microseconds(observed.planned_end))
            elif not stats.metrics[metric.name].coverage.problem:
                left_out[metric] = ()
        yield from _with_texts(value_rows(population, candidate, left_out), candidate=candidate)


def _with_next_window_ends(
    watermarks: Iterable[Instant], experiment: FlagExperiment, planned_end: datetime | None
) -> list[SeenWatermark]:
    """Return for each watermark the first time from then on at which a window of a call, or of a phase, may end."""
    contract = experiment.contract
    lengths = {0, contract.window_us}
    for metric in contract.plain_metrics:
        lengths |= {metric.window_us, time_until_due(metric, so_far=False), time_until_due(metric, so_far=True)}
    limits = [since for _, since in contract.states] + ([to_microseconds(planned_end)] if planned_end else [])

    # Each row of the traffic stands for the calls from its first to its last.
    earliest, latest = (
        np.add.outer(np.append(times, np.array(limits, np.int64)), [*lengths])
        for times in (experiment.traffic.first, experiment.traffic.last)
    )
    return [SeenWatermark(seen, int(earliest[latest >= seen].min(initial=NEVER))) for seen in watermarks]


def _own_days(reader: SnapshotReader, experiment: FlagExperiment) -> TimeSelection | None:
    """Return the days that a past experiment reads, with the weeks in which it looks for an outcome's exposure."""
    selection = reader.whole.snapshot.selection
    if selection is None:
        return None
    spans = [(max(since - look_back(experiment.contract), 0), until) for since, until in selection.spans]
    return TimeSelection(spans, selection.with_later_versions, corrections_since=selection.closed_at)


def _with_texts(pieces: Iterable[pa.Table], **texts: str | None) -> Iterator[pa.Table]:
    """Yield tables with further columns, each of which has one text in all rows."""
    for rows in pieces:
        columns = {name: pa.repeat(pa.scalar(text, pa.string()), len(rows)) for name, text in texts.items()}
        yield pa.table(dict(zip(rows.column_names, rows.columns, strict=True)) | columns)
