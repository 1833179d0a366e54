"""Counts the dead letters of a flag whose events have not arrived since. The SQL files have the rules."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from importlib.resources import files
from typing import Any, Final, Literal, NamedTuple

import duckdb
import pyarrow as pa

from contracts.durations import DAY, MINUTE, Instant
from contracts.flag_files.fields import GrossHarmRule
from contracts.flag_files.generated import is_unedited
from contracts.flags import ALLOWED_EARLINESS, MAX_CLOCK_ERROR, Contract
from contracts.wire.forms import standard_only_fields
from contracts.wire.positions import BLOCK_SIZE, PositionSet
from readout.dead_letter_result import Excuse
from readout.observe.data_quality.dead_letters import POSITION_BLOCK
from sinks.imports import import_findings, read_imports
from sinks.replay_ledger import replayed_into
from sinks.snapshot import known_flag_keys, longest_window_of
from sinks.sql_text import string_list
from sinks.storage import Storage, open_storage
from sinks.waivers import waivers_in_force
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.call_outcomes import outcome_preferences
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.kernel.spans import TimeSpan, is_during
from unit_metrics.lake.connection import table_query
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader

_STEPS: Final = ("unresolved", "entries", "copies", "in_test", "counts")

_ANY_LETTER: Final = """
    SELECT EXISTS ({refused}) OR EXISTS (
        FROM unjoined WHERE flag_key = $flag_key AND (reason = 'no_exposure' OR (reason = 'late' AND kind IS NULL))
    )
"""
"""Whether `unresolved.sql` has any letter to begin with. Its further steps read all events."""

_MAX_PUBLISHING_DELAY: Final = 7 * DAY
"""How long after a test's last metric window its events may still be published, as by a weekly job."""

Standing = Literal["missing", "stray", "unexposed", "waived", Excuse]
"""What a dead letter means for a test.

A *stray* record may not belong to the test: it is unreadable, names no known flag, or has an unknown variation, such as
`off`, before its unit's entry. An *unexposed* record is valid, but precedes all exposures of its unit.
"""

ANY_FAULT: Final = ""
"""The `LetterCount.fault` of the rows that count each unit's stray records again, whatever their faults."""


class LetterCount(NamedTuple):
    """The units of one variation that have equally many dead letters, with the same standing, fault and waiver."""

    standing: Standing
    variation: str | None
    reason: str
    fault: str | None
    """The reason, flag, wrong field and any unknown variation; None if the records are surely of the test's flag.

    For unrelated records without a unit, it is their `UnitlessRecords.event`.
    """
    why: str | None
    """The text of the waiver; None unless the letters are waived."""
    stray_entry: Instant | None
    """For stray records, the minute in which their units entered; otherwise None."""
    per_unit: int
    units: int
    example: str
    """The position of one of the records."""

    @property
    def records(self) -> int:
        return self.per_unit * self.units


@dataclass(frozen=True)
class MissingLetters:
    """Counts the dead letters of an experiment. It reads replays and waivers once, and only if there are letters."""

    population: ExperimentPopulation

    def count(self, reader: SnapshotReader, spans: Sequence[TimeSpan]) -> list[LetterCount]:
        """Count the dead letters that are not replayed, by their standing in a test of these spans."""
        experiment = self.population.experiment
        contract = experiment.contract
        other_flags = sorted(known_flag_keys(reader.flag.snapshot.manifests) - {contract.flag_key})
        if not spans or not any(reader.map(partial(_has_dead_letters, contract.flag_key, other_flags))):
            return []

        declared = experiment.calendar.span_of(contract.experiment_key)  # its `span` ends with the last call
        traffic = experiment.traffic
        last_call = int(traffic.last[is_during(spans, traffic.last)].max(initial=spans[0].since))
        last_window_end = last_call + longest_window_of(contract)
        is_of_candidate = traffic.variation.where(lambda name: name != contract.control)
        candidate_calls = traffic.first[is_of_candidate & experiment.span.contains(traffic.first)]
        parameters = {
            "flag_key": contract.flag_key,
            "control": contract.control,
            "variations": sorted({name for version in experiment.calendar.versions for name in version.variations}),
            "spellings": _spellings(experiment.calendar.versions),
            "shares": self._shares_of_units(),
            "metrics": self._describe_metrics(),
            "has_chosen_metrics": not is_unedited(contract),  # an import chooses them from the valid rows alone
            "read_outcomes": _read_outcomes(contract),
            "call_outcomes": _call_outcomes(contract),
            "outcome_fields": sorted(standard_only_fields("outcome")),
            "spans": [span._asdict() for span in spans],
            "next_experiment": max(experiment.span.until, declared.until),
            "longest_window": longest_window_of(contract),
            "first_candidate_call": int(candidate_calls.min(initial=last_call)),
            "last_window_end": last_window_end,
            "published_until": last_window_end + _MAX_PUBLISHING_DELAY,
            "max_clock_error": MAX_CLOCK_ERROR,
            "is_import": import_findings(read_imports(self._storage), contract.flag_key) is not None,
            "earliness": ALLOWED_EARLINESS,
            "minute": MINUTE,
            "block_size": BLOCK_SIZE,
        }
        # A dead letter may be in another partition than its unit.
        [rows] = reader.undivided.map(partial(_count_missing, contract, other_flags, parameters, self._settled))
        return [*map(LetterCount._make, rows)]

    @cached_property
    def _storage(self) -> Storage:
        return open_storage(self.population.reader.whole.location)

    @cached_property
    def _settled(self) -> pa.Table:
        """The `PositionBlock`s of the waived letters with their `why`, and of the replayed letters without."""
        replayed = replayed_into(self._storage, self.population.reader.whole.snapshot.manifests)
        tables = [_blocks_with_why(replayed, None)]
        for waiver in waivers_in_force(self._storage):
            waiver.letters.remove_blocks(replayed.blocks())
            tables.append(_blocks_with_why(waiver.letters, waiver.why))
        return pa.concat_tables(tables)

    def _shares_of_units(self) -> list[dict[str, object]]:
        """Return each variation's share of the test's units."""
        counts = {name: len(units) for name, units in self.population.units_by_variation().items()}
        total = max(sum(counts.values()), 1)
        return [{"named": name, "share": count / total} for name, count in counts.items()]

    def _describe_metrics(self) -> list[dict[str, object]]:
        """Return the rows of `metrics` in `entries.sql`."""
        return [
            {
                "kind": metric.reads,
                "event": event,
                "reads_flagless": metric.reads_any(self.population.horizon.flagless_events),
                "attribute": metric.unit,
                "per_call": metric.per_call,
                "min_age": metric.min_event_age,
                "max_age": metric.window_us,
            }
            for metric in self.population.experiment.contract.plain_metrics
            if not metric.table
            for event in metric.events
        ]


def _run_step(
    connection: duckdb.DuckDBPyConnection, step: str, parameters: Mapping[str, object], **fragments: str
) -> None:
    """Run the statements of an SQL file, each with the parameters that it names. `fragments` fill its braces."""
    script = (files(__package__) / f"{step}.sql").read_text(encoding="utf-8").format(**fragments)
    for statement in connection.extract_statements(script):
        connection.execute(statement, {name: parameters[name] for name in statement.named_parameters})


def _spellings(versions: Sequence[Contract]) -> list[dict[str, str]]:
    """Return the rows of `spellings` in `unresolved.sql`. A name beats a value, and a newer flag file an older one."""
    by_name = {name.lower(): name for version in versions for name in version.variations}
    by_value: dict[str, str] = {}
    for version in versions:
        served = version.flag.variations
        values = [*served.values()]
        by_value |= {str(value).lower(): name for name, value in served.items() if values.count(value) == 1}
    return [{"spelling": text, "spelt_variation": name} for text, name in (by_value | by_name).items()]


def _read_outcomes(contract: Contract) -> list[str]:
    """Return the names of the outcomes that a metric, a rollback rule or a check of the calls reads."""
    of_metrics = (name for metric in contract.outcome_metrics for name in metric.events)
    return sorted({*of_metrics, *_call_outcomes(contract)})


def _call_outcomes(contract: Contract) -> list[str]:
    """Return the names of the outcomes that say how a call went."""
    of_rules = (rule.event for rule in contract.rollback_rules.values() if isinstance(rule, GrossHarmRule))
    return sorted({*of_rules, *outcome_preferences(contract, contract.call_event)})


def _blocks_with_why(positions: PositionSet, why: str | None) -> pa.Table:
    blocks = pa.Table.from_struct_array(pa.array(positions.blocks(), POSITION_BLOCK))
    return blocks.append_column("why", pa.repeat(pa.scalar(why, pa.string()), len(blocks)))


def _refused_query(records: LakeRecords, other_flags: Sequence[str]) -> str:
    """Return a query of the rejected records of no other flag. Unlike the view `refused`, it has misspelt flags."""
    rows = table_query(records.location, "refused", replace(records.snapshot, flag=None))
    return (
        f"FROM ({rows}) WHERE reason <> 'rerouted' AND list_contains({string_list(other_flags)}, flag_key) IS NOT TRUE"
    )


def _count_missing(
    contract: Contract,
    other_flags: Sequence[str],
    parameters: Mapping[str, object],
    settled: pa.Table,
    records: LakeRecords,
) -> list[tuple[Any, ...]]:
    connection = records.connection
    connection.register("settled", settled)
    fragments = {"refused": _refused_query(records, other_flags), "is_excluded": is_excluded_sql(contract)}
    connection.begin()
    try:
        for step in _STEPS:
            _run_step(connection, step, parameters, **fragments)
        return [*connection.fetchall()]
    finally:
        connection.rollback()  # drops the steps' tables


def _has_dead_letters(flag_key: str, other_flags: Sequence[str], records: LakeRecords) -> bool:
    if not (records.has_files("refused") or records.has_files("unjoined")):
        return False
    query = _ANY_LETTER.format(refused=_refused_query(records, other_flags))
    [(has_any,)] = records.tables.execute(query, {"flag_key": flag_key}).fetchall()
    return bool(has_any)
