"""The reference of the readout's JSON names every field."""

import re

from msgspec import inspect

from export.specs import RESULTS
from readout.result import FullReadout, MetricRow
from tests.support.pages import docs


def names_of(described):
    if isinstance(described, inspect.StructType):
        for field in described.fields:
            yield field.encode_name
            yield from names_of(field.type)
    elif isinstance(described, inspect.CollectionType):
        yield from names_of(described.item_type)
    elif isinstance(described, inspect.UnionType):
        for member in described.types:
            yield from names_of(member)


def test_every_json_field_is_documented():
    names = set(names_of(inspect.type_info(FullReadout)))
    assert {"trace_id", "open_questions"} < names
    assert names - set(re.findall(r"`(\w+)`", docs("readout-json"))) - {*metric_row_fields()} == set()


def metric_row_fields() -> list[str]:
    """Return the columns of the table `results` to which the page refers for the fields of a metric row."""
    [(first, last)] = re.findall(r"\(columns\.md#results\) from `(\w+)` to `(\w+)`", docs("readout-json"))
    section = docs("columns").partition("\n## results\n")[2].partition("\n## ")[0]
    columns = [name for name in RESULTS.columns if f"`{name}`" in section]
    return columns[columns.index(first) : columns.index(last) + 1]


def test_the_named_columns_are_the_fields_of_a_metric_row() -> None:
    assert metric_row_fields() == [field.encode_name for field in inspect.type_info(MetricRow).fields]
