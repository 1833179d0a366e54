"""Divides units into segments: by the values of an attribute at entry, and by the `segments` that exposures name."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import duckdb
import numpy as np

from contracts.flags import Contract
from readout.observing.sources import attribute_names
from sinks.formats.arrays import Integers
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.history import History

_MOST_ATTRIBUTES: Final = 8
"""That form segments, and that are read as IDs, if the flag file lists none."""

_MOST_NAMES: Final = 8
"""Of exposures' `segments`."""

_SAMPLE: Final = 500_000
"""Calls that are enough to find the most frequent of these."""

_MOST_VALUES: Final = 20
"""Of one attribute."""

_NAMED: Final = "segment"
"""Stands for the attribute of a segment that exposures name."""

_NO_VALUE: Final = "(none)"

_NAMES: Final = """
    WITH named AS (
        SELECT unnest(segments) AS name, [source.value_of(attributes, each) FOR each IN $attributes] AS known
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'exposure' AND segments IS NOT NULL AND hash(unit_id) % $one_in = 0
    )
    SELECT name FROM named
    WHERE NOT list_contains($left_out, name) AND NOT list_contains(known, name)
    GROUP BY name
    ORDER BY count(*) DESC, name
    LIMIT $most
"""


class Members(NamedTuple):
    """The units of a segment."""

    attribute: str
    value: str
    rows: Sequence[Integers]
    """In control, and in the candidate."""


def choose_attributes(connection: duckdb.DuckDBPyConnection, contract: Contract) -> tuple[list[str], list[str]]:
    """Return the attributes that form segments, and those that are IDs.

    The first are those that the flag file lists, or else those that exposures have with few values.
    """
    units = [*dict.fromkeys(metric.unit for metric in contract.all_metrics if metric.unit)]
    if contract.attributes is not None:
        return [name for name in contract.attributes if name not in units], units

    names = {
        name: repeats for name, repeats in attribute_names(connection, contract.flag_key).items() if name not in units
    }
    attributes = [name for name, repeats in names.items() if repeats]
    ids = [name for name, repeats in names.items() if not repeats]
    return attributes[:_MOST_ATTRIBUTES], [*units, *ids[:_MOST_ATTRIBUTES]]


def choose_names(connection: duckdb.DuckDBPyConnection, history: History, attributes: Sequence[str]) -> list[str]:
    """Return the most frequent names in `segments`, except those that decide who takes part or repeat an attribute."""
    contract = history.contract
    if not history.traffic.has_segments:
        return []
    parameters = {
        "flag_key": contract.flag_key,
        "attributes": [*attributes, ""],  # an empty list would have no type
        "left_out": [*contract.exclusions, contract.eligible_segment or ""],
        "one_in": max(int(history.traffic.calls.sum()) // _SAMPLE, 1),
        "most": _MOST_NAMES,
    }
    return [name for (name,) in connection.execute(_NAMES, parameters).fetchall()]


def find_segments(cohort: Cohort) -> list[Members]:
    """Return the segments of a cohort; those of one attribute are in order of size, the largest first."""
    query = cohort.groups.control.entries.query
    by_attribute = (members for attribute in query.attributes for members in _by_value(cohort, attribute))
    return [*by_attribute, *_by_name(cohort, query.segments)]


def _by_value(cohort: Cohort, attribute: str) -> Iterator[Members]:
    columns = [group.attribute(attribute) for group in cohort.groups]
    values = [_NO_VALUE if value is None else value for value in columns[0].values]
    units = np.sum([np.bincount(column.codes, minlength=len(values)) for column in columns], axis=0)
    present = np.flatnonzero(units).tolist()
    if [values[code] for code in present] == [_NO_VALUE]:
        return
    for code in sorted(present, key=lambda code: (-units[code], values[code]))[:_MOST_VALUES]:
        yield Members(attribute, values[code], [np.flatnonzero(column.codes == code) for column in columns])


def _by_name(cohort: Cohort, names: Sequence[str]) -> list[Members]:
    """Return the named segments, which may overlap, and the units in none. One that has all units is no segment."""
    if not names:
        return []
    units = sum(map(len, cohort.groups))
    masks = {name: [group.is_in(name) for group in cohort.groups] for name in names}
    masks = {name: own for name, own in masks.items() if 0 < sum(map(np.count_nonzero, own)) < units}
    if not masks:
        return []

    in_any = [np.logical_or.reduce(side) for side in zip(*masks.values(), strict=True)]
    masks[_NO_VALUE] = [~is_named for is_named in in_any]
    segments = [Members(_NAMED, name, [*map(np.flatnonzero, own)]) for name, own in masks.items()]
    return sorted(filter(_size, segments), key=_size, reverse=True)


def _size(members: Members) -> int:
    return sum(map(len, members.rows))
