"""Finds out which exclusions of the flag file match any exposure, so that a misspelt one is not shown as in effect."""

# ruff: noqa: S608 - `matches_sql` escapes the names and values

from collections.abc import Iterator
from typing import Final

from contracts.flag_files.exclusions import AttributeValue
from contracts.text.formatting import noun_for
from readout.format import join_names, shortlist
from readout.observe.metrics.segments import most_frequent
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.eligibility import matches_sql
from unit_metrics.tasks.reader import SnapshotReader

_EXPOSURES: Final = """
    WITH exposures AS (
        SELECT attributes, segments FROM source.records WHERE flag_key = $flag_key AND kind = 'exposure'
        UNION ALL
        -- A fact stands in for its deleted events.
        SELECT map_entries(attributes), NULL FROM source.facts
        WHERE flag_key = $flag_key AND window_start < make_timestamptz($events_since)
    )
"""
_VALUES: Final = """
    SELECT source.value_of(attributes, $attribute) AS value, count(*) FROM exposures WHERE value IS NOT NULL
    GROUP BY value ORDER BY count(*) DESC, value
    LIMIT 1000
"""


def describe_exclusions(reader: SnapshotReader, experiment: FlagExperiment) -> Iterator[str]:
    """Say for which segments the result does not hold, and which exclusions leave nobody out."""
    if units := experiment.contract.excluded_units:
        yield f"Units excluded from the analysis: {shortlist([*map(repr, sorted(units))])}."
    exclusions = experiment.contract.exclusions
    if not exclusions:
        return

    parameters = {"flag_key": experiment.contract.flag_key, "events_since": experiment.traffic.events_since}
    columns = ", ".join(f"bool_or({matches_sql([exclusion])})" for exclusion in exclusions)
    matches_by_part = reader.query(f"{_EXPOSURES} SELECT {columns} FROM exposures", parameters)
    # Each part of the lake returns one row, which says for each exclusion whether an exposure matches it.
    matched = [exclusion for exclusion, *matches in zip(exclusions, *matches_by_part, strict=True) if any(matches)]
    unmatched = [exclusion for exclusion in exclusions if exclusion not in matched]

    if matched:
        yield f"Segments excluded from the analysis: {join_names(map(str, matched))}."
    if names := [exclusion for exclusion in unmatched if isinstance(exclusion, str)]:
        yield (
            f"No exposure is in the excluded {noun_for(len(names), 'segment')} {join_names(names)}. "
            "To exclude by an attribute, write {attribute: value} in the flag file."
        )
    for exclusion in (exclusion for exclusion in unmatched if isinstance(exclusion, AttributeValue)):
        value_counts = reader.query(_EXPOSURES + _VALUES, parameters | {"attribute": exclusion.attribute})
        yield _explain_unmatched(exclusion, most_frequent(value_counts))


def _explain_unmatched(exclusion: AttributeValue, values: list[str]) -> str:
    seen = f"exposures have {shortlist(values)}" if values else "no exposure has that attribute"
    return f"The exclusion {exclusion} matches no exposure: {seen}."
