"""Counts the events of each guardrail, to find the checks whose values and severities may disagree."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.metrics.findings import MIN_FINDING_SCORE
from sinks.formats.arrays import DictionaryColumn, number_lookup
from sinks.sql_text import literal
from unit_metrics.lake.records import LakeRecords

CHECK_COLUMNS: Final = ("event_time", "guardrail", "severity", "values")

_FLAGLESS: Final = f"""
    SELECT
        guardrail, count(*), count(*) FILTER (severity <> 'severe'),
        count(*) FILTER (severity = 'info' AND abs("values"['value']) >= {MIN_FINDING_SCORE}),
        count(*) FILTER (severity = 'severe' AND abs("values"['value']) < {MIN_FINDING_SCORE})
    FROM unit_events WHERE kind = 'guardrail' {{of_units}}
    GROUP BY guardrail
"""  # noqa: S608 - our own constant

_OF_UNITS: Final = "AND unit_id IN (SELECT unit_id FROM source.records WHERE flag_key = {flag} AND kind = 'exposure')"


class CheckCounts(NamedTuple):
    """The events of one guardrail."""

    events: int
    milder: int
    """Those that are not severe."""
    high_passes: int
    """Those that are `info`, with a value that would be a finding."""
    low_values: int
    """Those that are severe, with a value that is too low for a finding."""


def count_checks(events: pa.RecordBatch) -> dict[str, CheckCounts]:
    """Count guardrail events that have the `CHECK_COLUMNS`."""
    names, severities = (DictionaryColumn.encode(events[name]) for name in ("guardrail", "severity"))
    sizes = np.abs(number_lookup(events["values"], "value").fill_null(0).to_numpy())
    is_milder = severities.where(lambda severity: severity not in {None, "severe"})
    is_high_pass = severities.where(lambda severity: severity == "info") & (sizes >= MIN_FINDING_SCORE)
    is_low = severities.where(lambda severity: severity == "severe") & (sizes < MIN_FINDING_SCORE)

    subsets = (names.codes, names.codes[is_milder], names.codes[is_high_pass], names.codes[is_low])
    counts = np.column_stack([np.bincount(codes, minlength=len(names.values)) for codes in subsets]).tolist()
    return {name: CheckCounts(*row) for name, row in zip(names.values, counts, strict=True) if any(row)}


def count_flagless_checks(flag_key: str, records: LakeRecords) -> Iterator[dict[str, CheckCounts]]:
    """Yield the counts of the events without a flag.

    High passes raise a question by themselves. So if there are any, a slower query counts only the flag's units.
    A milder event of any unit still shows that its check has several severities.
    """
    rows = records.tables.sql(_FLAGLESS.format(of_units="")).fetchall()
    milder = {name: count for name, _, count, *_ in rows}
    if any(high_passes for *_, high_passes, _ in rows):
        of_units = _OF_UNITS.format(flag=literal(flag_key))
        rows = records.connection.sql(_FLAGLESS.format(of_units=of_units)).fetchall()
    own = {name: CheckCounts(*counts) for name, *counts in rows}
    return ({name: own.get(name, CheckCounts(0, 0, 0, 0))._replace(milder=count)} for name, count in milder.items())
