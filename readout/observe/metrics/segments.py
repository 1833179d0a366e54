"""Divides units into segments: by the values of an attribute at entry, and by the `segments` that exposures name."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from contracts.flag_files.exclusions import AttributeValue, Exclusion
from readout.observe.metrics.samples import Subset
from sinks.formats.arrays import Integers, Rows
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.tasks.reader import SnapshotReader

_MAX_ATTRIBUTES: Final = 8
"""If the flag file lists no attributes: the limit for segment attributes, and also for ID attributes."""

_MAX_SEGMENT_NAMES: Final = 8

_SAMPLE_SIZE: Final = 500_000
"""This many calls are enough to find the most frequent segment names."""

_MAX_VALUES_PER_ATTRIBUTE: Final = 20

_NAMED_SEGMENT_ATTRIBUTE: Final = "segment"
"""The attribute that is shown for a segment from the `segments` of exposures."""

_NO_VALUE: Final = "(none)"

_NAMES: Final = """
    WITH named AS (
        SELECT unnest(segments) AS name, [source.value_of(attributes, attribute) FOR attribute IN $attributes] AS known
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'exposure' AND segments IS NOT NULL AND hash(unit_id) % $one_in = 0
    )
    SELECT name, count(*) FROM named
    WHERE NOT list_contains($left_out, name) AND NOT list_contains(known, name)
    GROUP BY name
"""


class Segment(NamedTuple):
    """A segment of a cohort."""

    attribute: str
    value: str
    members: Subset
    exclusion: Exclusion | None
    """What would leave these units out of the test; None for the units that are in no named segment."""


def choose_attributes(experiment: FlagExperiment) -> tuple[list[str], list[str]]:
    """Return the attributes that form segments, and the attributes that are IDs.

    Segments use the attributes that the flag file lists. Without a list, they use the attributes with few distinct
    values. An attribute that is the unit of a metric, such as `customer_id`, is always an ID.
    """
    contract = experiment.contract
    metric_units = [*dict.fromkeys(metric.unit for metric in contract.all_metrics if metric.unit)]
    if contract.attributes is not None:
        return [name for name in contract.attributes if name not in metric_units], metric_units

    forms_segments = experiment.survey.attributes
    names = [name for name in forms_segments if name not in metric_units]
    attributes = [name for name in names if forms_segments[name]]
    ids = [name for name in names if not forms_segments[name]]
    return attributes[:_MAX_ATTRIBUTES], [*metric_units, *ids[:_MAX_ATTRIBUTES]]


def choose_segment_names(reader: SnapshotReader, experiment: FlagExperiment, attributes: Sequence[str]) -> list[str]:
    """Return the most frequent names in the `segments` of exposures.

    Names that decide eligibility, or that repeat the value of one of the `attributes`, are left out.
    """
    contract = experiment.contract
    if not experiment.traffic.has_segments:
        return []
    parameters = {
        "flag_key": contract.flag_key,
        "attributes": [*attributes, ""],  # an empty list would have no type
        "left_out": [*contract.excluded_segments, contract.eligible_segment or ""],
        "one_in": max(int(experiment.traffic.calls.sum()) // _SAMPLE_SIZE, 1),  # reads every nth unit
    }
    return most_frequent(reader.query(_NAMES, parameters))[:_MAX_SEGMENT_NAMES]


def most_frequent(rows: Sequence[tuple[str, int]]) -> list[str]:
    """Return the distinct texts of rows of text and count, in descending order of their total count."""
    totals = Counter[str]()
    for text, count in rows:
        totals[text] += count
    return sorted(totals, key=lambda text: (-totals[text], text))


def find_segments(cohort: Cohort) -> list[Segment]:
    """Return the segments of a cohort. Each attribute's segments are in descending order of size."""
    query = cohort.query
    units_by_value = cohort.summarise_both(count_attribute_values, query.attributes) if query.attributes else {}
    by_value = [segment for name, counts in units_by_value.items() for segment in _segments_by_value(name, counts)]
    return [*by_value, *_segments_by_name(cohort)]


def count_attribute_values(group: UnitGroup, attributes: Sequence[str]) -> dict[str, dict[str | None, int]]:
    """Return for each attribute the number of units with each of its values."""
    return {name: count_values(group, name, slice(None)) for name in attributes}


def count_values(group: UnitGroup, attribute: str, rows: Rows) -> dict[str | None, int]:
    """Return how many of these units have each value of an attribute. None counts the units without it."""
    column = group.attribute(attribute)
    counts = np.bincount(column.codes[rows]).tolist()
    return {column.values[code]: count for code, count in enumerate(counts) if count}


def _segments_by_value(attribute: str, units: Mapping[str | None, int]) -> Iterator[Segment]:
    """Yield the segments of an attribute's most frequent values; none if no unit has the attribute."""
    titles = {value: _NO_VALUE if value is None else value for value in units}
    if [*titles.values()] == [_NO_VALUE]:
        return
    for value in sorted(units, key=lambda value: (-units[value], titles[value]))[:_MAX_VALUES_PER_ATTRIBUTE]:
        members = partial(_rows_with_value, attribute=attribute, value=value)
        yield Segment(attribute, titles[value], members, AttributeValue(attribute, value))


def _segments_by_name(cohort: Cohort) -> list[Segment]:
    """Return the named segments, which may overlap, and a segment of all other units; the largest first.

    A name that every unit has forms no segment.
    """
    if not cohort.query.segments:
        return []
    named = [
        Segment(_NAMED_SEGMENT_ATTRIBUTE, name, partial(_rows_in, name=name), name) for name in cohort.query.segments
    ]
    all_units = sum(map(len, cohort.units))
    segments = [segment for segment, size in _with_sizes(cohort, named) if 0 < size < all_units]
    if not segments:
        return []

    others = partial(_rows_in_none, names=[segment.value for segment in segments])
    sized = _with_sizes(cohort, [*segments, Segment(_NAMED_SEGMENT_ATTRIBUTE, _NO_VALUE, others, None)])
    return [segment for segment, size in sorted(sized, key=lambda pair: pair[1], reverse=True) if size]


def _with_sizes(cohort: Cohort, segments: Sequence[Segment]) -> list[tuple[Segment, int]]:
    sizes = cohort.summarise_both(count_members, [segment.members for segment in segments])
    return [*zip(segments, sizes, strict=True)]


def count_members(group: UnitGroup, subsets: Sequence[Subset]) -> list[int]:
    """Return the number of units in each subset."""
    return [len(group.entered_at[subset(group)]) for subset in subsets]


def _rows_with_value(group: UnitGroup, attribute: str, value: str | None) -> Integers:
    column = group.attribute(attribute)
    code = column.values.index(value) if value in column.values else -1
    return np.flatnonzero(column.codes == code)


def _rows_in(group: UnitGroup, name: str) -> Integers:
    return np.flatnonzero(group.is_in(name))


def _rows_in_none(group: UnitGroup, names: Sequence[str]) -> Integers:
    return np.flatnonzero(~np.logical_or.reduce([group.is_in(name) for name in names]))
