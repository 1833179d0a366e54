"""Decides which exposures a flag file leaves out of its test, for arrays, for one exposure and in SQL."""

from collections.abc import Collection, Iterable, Mapping
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flag_files.exclusions import AttributeValue, Exclusion
from contracts.flags import Contract, unit_kind
from sinks.formats.arrays import Booleans, DictionaryColumn, as_array, map_lookup
from sinks.sql_text import literal, string_list
from unit_metrics.kernel.arrays import hash_texts
from unit_metrics.kernel.event_rows import read_unit_hashes


def exclusion_columns(contract: Contract) -> set[str]:
    """Return the columns that `find_excluded` needs in addition to `segments`."""
    needs = {"attributes": contract.excluded_values, "unit_id": contract.excluded_units}
    return {column for column, excluded in needs.items() if excluded}


def find_excluded(contract: DictionaryColumn, exposures: pa.Table | pa.RecordBatch) -> Booleans:
    """Return which exposures take no part in the test."""
    return find_excluded_segments(contract, exposures) | find_excluded_units(contract, exposures)


def find_excluded_units(contract: DictionaryColumn, rows: pa.Table | pa.RecordBatch) -> Booleans:
    """Return which rows are of a unit in `excludedUnits`."""
    is_excluded = np.zeros(len(rows), bool)
    for code, version in enumerate(contract.values):
        if version.excluded_units:
            hashes = hash_texts(pa.array(sorted(version.excluded_units)))
            is_excluded |= (contract.codes == code) & np.isin(read_unit_hashes(rows), hashes)
    return is_excluded


def find_excluded_segments(contract: DictionaryColumn, exposures: pa.Table | pa.RecordBatch) -> Booleans:
    """Return which exposures match an exclusion, or name segments but not the eligible segment."""
    segments = as_array(exposures["segments"])
    row = pc.list_parent_indices(segments).to_numpy()
    named = contract.take(row).zip_with(DictionaryColumn.encode(segments.flatten()))

    # Each assignment overrides the earlier ones: any segment excludes, the eligible segment admits, an exclusion wins.
    is_excluded = np.zeros(len(segments), bool)
    is_excluded[row[named.where(lambda contract, _: contract.eligible_segment is not None)]] = True
    is_excluded[row[named.where(lambda contract, segment: segment == contract.eligible_segment)]] = False
    is_excluded[row[named.where(lambda contract, segment: segment in contract.exclusions)]] = True

    for attribute in {excluded.attribute for version in contract.values for excluded in version.excluded_values}:
        values = DictionaryColumn.encode(map_lookup(exposures["attributes"], attribute))
        is_excluded |= contract.zip_with(values).where(partial(_excludes_value, attribute))
    return is_excluded


def is_excluded(contract: Contract, events: pa.Table | pa.RecordBatch) -> Booleans:
    """Return `find_excluded` for events that all have the same contract."""
    if not contract.excludes_anyone:
        return np.zeros(len(events), bool)
    return find_excluded(DictionaryColumn(np.zeros(len(events), np.int64), [contract]), events)


def matching_exclusions(
    contract: Contract, segments: Collection[str], attributes: Mapping[str, str]
) -> list[Exclusion]:
    """Return the exclusions that one exposure matches, in the order of the flag file."""
    values = (AttributeValue(each.attribute, attributes.get(each.attribute)) for each in contract.excluded_values)
    own = {*segments, *values}
    return [exclusion for exclusion in contract.exclusions if exclusion in own]


def lacks_eligible_segment(contract: Contract, segments: Collection[str]) -> bool:
    """Return whether one exposure names segments, but not the eligible segment."""
    return bool(segments) and contract.eligible_segment not in {None, *segments}


def is_excluded_sql(contract: Contract) -> str:
    """Return `find_excluded` as a condition on a row of `source.records`."""
    is_excluded = matches_sql(contract.exclusions)
    if contract.excluded_units:
        is_excluded += f" OR unit_id IN {string_list(sorted(contract.excluded_units))}"
    if contract.eligible_segment is not None:
        is_excluded += f" OR len(segments) > 0 AND NOT list_contains(segments, {literal(contract.eligible_segment)})"
    return f"({is_excluded}) IS TRUE"


def matches_sql(exclusions: Iterable[Exclusion], attributes: str = "attributes") -> str:
    """Return the condition that a row matches any of the exclusions. `attributes` is a list of entries, in SQL."""
    tests = []
    for exclusion in exclusions:
        if isinstance(exclusion, str):
            tests.append(f"list_contains(segments, {literal(exclusion)})")
        else:
            wanted = "IS NULL" if exclusion.value is None else f"= {literal(exclusion.value)}"
            tests.append(f"source.value_of({attributes}, {literal(exclusion.attribute)}) {wanted}")
    return " OR ".join(tests) or "false"


def is_other_unit(contract: Contract, assignment_unit: str | None) -> bool:
    """Return whether an exposure's assignment unit differs from the unit in the flag file."""
    return assignment_unit is not None and contract.unit not in {None, unit_kind(assignment_unit)}


def _excludes_value(attribute: str, contract: Contract, value: str | None) -> bool:
    return AttributeValue(attribute, value) in contract.exclusions
