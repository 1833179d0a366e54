"""The reference of the readout's JSON names every field."""

import re

from msgspec import inspect

from readout.result import FullReadout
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
    assert names - set(re.findall(r"`(\w+)`", docs("readout-json"))) == set()
