"""Divides units into segments: by the values of an attribute at entry, and by the `segments` that exposures name."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import duckdb
import numpy as np

from contracts.exclusions import AttributeValue, Exclusion
from contracts.flags import Contract
from readout.observe.sources import attribute_names
from sinks.formats.arrays import Integers
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.history import ExperimentHistory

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
    SELECT name FROM named
    WHERE NOT list_contains($left_out, name) AND NOT list_contains(known, name)
    GROUP BY name
    ORDER BY count(*) DESC, name
    LIMIT $max_names
"""


class SegmentMembers(NamedTuple):
    """The units of a segment."""

    attribute: str
    value: str
    rows: Sequence[Integers]
    """The segment's rows in control, and in the candidate."""
    exclusion: Exclusion | None


def choose_attributes(connection: duckdb.DuckDBPyConnection, contract: Contract) -> tuple[list[str], list[str]]:
    """Return the attributes that form segments, and the attributes that are IDs.

    Segments use the attributes that the flag file lists. Without a list, they use the attributes with few distinct
    values.
    """
    units = [*dict.fromkeys(metric.unit for metric in contract.all_metrics if metric.unit)]
    if contract.attributes is not None:
        return [name for name in contract.attributes if name not in units], units

    names = {
        name: repeats for name, repeats in attribute_names(connection, contract.flag_key).items() if name not in units
    }
    attributes = [name for name, repeats in names.items() if repeats]
    ids = [name for name, repeats in names.items() if not repeats]
    return attributes[:_MAX_ATTRIBUTES], [*units, *ids[:_MAX_ATTRIBUTES]]


def choose_segment_names(
    connection: duckdb.DuckDBPyConnection, history: ExperimentHistory, attributes: Sequence[str]
) -> list[str]:
    """Return the most frequent names in `segments`.

    Names that decide eligibility, or that repeat an attribute's value, are left out.
    """
    contract = history.contract
    if not history.traffic.has_segments:
        return []
    parameters = {
        "flag_key": contract.flag_key,
        "attributes": [*attributes, ""],  # an empty list would have no type
        "left_out": [*contract.excluded_segments, contract.eligible_segment or ""],
        "one_in": max(int(history.traffic.calls.sum()) // _SAMPLE_SIZE, 1),
        "max_names": _MAX_SEGMENT_NAMES,
    }
    return [name for (name,) in connection.execute(_NAMES, parameters).fetchall()]


def find_segments(cohort: Cohort) -> list[SegmentMembers]:
    """Return the segments of a cohort. Each attribute's segments are in descending order of size."""
    query = cohort.groups.control.entries.query
    by_attribute = (members for attribute in query.attributes for members in _by_value(cohort, attribute))
    return [*by_attribute, *_by_name(cohort, query.segments)]


def _by_value(cohort: Cohort, attribute: str) -> Iterator[SegmentMembers]:
    columns = [group.attribute(attribute) for group in cohort.groups]
    values = [_NO_VALUE if value is None else value for value in columns[0].values]
    units = np.sum([np.bincount(column.codes, minlength=len(values)) for column in columns], axis=0)
    present = np.flatnonzero(units).tolist()
    if [values[code] for code in present] == [_NO_VALUE]:
        return
    for code in sorted(present, key=lambda code: (-units[code], values[code]))[:_MAX_VALUES_PER_ATTRIBUTE]:
        rows = [np.flatnonzero(column.codes == code) for column in columns]
        yield SegmentMembers(attribute, values[code], rows, AttributeValue(attribute, columns[0].values[code]))


def _by_name(cohort: Cohort, names: Sequence[str]) -> list[SegmentMembers]:
    """Return the named segments, which may overlap, and a segment of all other units.

    A name that every unit has forms no segment.
    """
    if not names:
        return []
    units = sum(map(len, cohort.groups))
    masks = {name: [group.is_in(name) for group in cohort.groups] for name in names}
    masks = {name: mask_pair for name, mask_pair in masks.items() if 0 < sum(map(np.count_nonzero, mask_pair)) < units}
    if not masks:
        return []

    in_any = [np.logical_or.reduce(side) for side in zip(*masks.values(), strict=True)]
    masks[_NO_VALUE] = [~is_named for is_named in in_any]
    segments = [
        SegmentMembers(
            _NAMED_SEGMENT_ATTRIBUTE, name, [*map(np.flatnonzero, mask_pair)], name if name in names else None
        )
        for name, mask_pair in masks.items()
    ]
    return sorted(filter(_size, segments), key=_size, reverse=True)


def _size(members: SegmentMembers) -> int:
    return sum(map(len, members.rows))
