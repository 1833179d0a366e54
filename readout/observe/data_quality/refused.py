"""Counts the dead letters of a flag whose events have not arrived since. `refused.sql` has the rules."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from importlib.resources import files
from typing import Any, Final, NamedTuple

from contracts.flags import ALLOWED_EARLINESS
from contracts.wire.positions import BLOCK_SIZE, PositionSet
from readout.observe.data_quality.dead_letters import register_positions
from sinks.imports import import_findings
from sinks.replay_ledger import replayed_into
from sinks.storage import Storage, open_storage
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader

_COUNTS: Final = (files(__package__) / "refused.sql").read_text(encoding="utf-8")

_ANY_LETTER: Final = """
    SELECT EXISTS (
        FROM refused
        WHERE reason <> 'rerouted'
            AND (flag_key = $flag_key OR (flag_key IS NULL AND ($reads_flagless OR event IN $events::TEXT[])))
    ) OR EXISTS (FROM unjoined WHERE flag_key = $flag_key AND reason IN ('no_exposure', 'late'))
"""


class RefusedCounts(NamedTuple):
    """The number of dead letters, and the number of units that they belong to."""

    records: int
    units: int


@dataclass(frozen=True)
class MissingLetters:
    """Counts the dead letters of an experiment. It reads the replay ledger once, and only if there are any."""

    population: ExperimentPopulation

    def count(self, reader: SnapshotReader, spans: Sequence[TimeSpan]) -> dict[tuple[str | None, str], RefusedCounts]:
        """Count the dead letters of these spans that are still missing, by variation and reason."""
        history = self.population.history
        flag_key = history.contract.flag_key
        metrics = self._describe_metrics()
        selection = {
            "flag_key": flag_key,
            "reads_flagless": any(metric["reads_flagless"] for metric in metrics),
            "events": [metric["event"] for metric in metrics],
        }
        if not spans or not any(reader.map(partial(_has_dead_letters, selection))):
            return {}

        declared = history.calendar.span_of(history.contract.experiment_key)  # `history.span` ends with the last call
        parameters = {
            "flag_key": flag_key,
            "variations": sorted({name for version in history.calendar.versions for name in version.variations}),
            "metrics": metrics,
            "spans": [span._asdict() for span in spans],
            "next_experiment": max(history.span.until, declared.until),
            "is_import": import_findings(self._storage, flag_key) is not None,
            "earliness": ALLOWED_EARLINESS,
            "block_size": BLOCK_SIZE,
        }
        # A dead letter may be in another partition than its unit.
        [rows] = reader.undivided.map(partial(_count_missing, parameters, self._replayed))
        return {(variation, reason): RefusedCounts(*counts) for variation, reason, *counts in rows}

    @cached_property
    def _storage(self) -> Storage:
        return open_storage(self.population.reader.whole.location)

    @cached_property
    def _replayed(self) -> PositionSet:
        return replayed_into(self._storage, self.population.reader.whole.snapshot.manifests)

    def _describe_metrics(self) -> list[dict[str, object]]:
        """Return the rows of `metrics` in `refused.sql`."""
        return [
            {
                "kind": metric.reads,
                "event": metric.event,
                "reads_flagless": (metric.reads, metric.event) in self.population.horizon.flagless_events,
                "attribute": metric.unit,
                "per_call": metric.per_call,
                "min_age": metric.min_event_age,
                "max_age": metric.window_us,
            }
            for metric in self.population.history.contract.plain_metrics
            if not metric.table
        ]


def _count_missing(
    parameters: Mapping[str, object], replayed: PositionSet, records: LakeRecords
) -> list[tuple[Any, ...]]:
    register_positions(records.connection, "replayed", replayed)
    return [*records.connection.execute(_COUNTS, parameters).fetchall()]


def _has_dead_letters(selection: Mapping[str, object], records: LakeRecords) -> bool:
    if not (records.has_files("refused") or records.has_files("unjoined")):
        return False
    [(has_any,)] = records.tables.execute(_ANY_LETTER, selection).fetchall()
    return bool(has_any)
