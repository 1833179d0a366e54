"""The columns of decoded events, as they are in memory and in files."""

import pyarrow as pa

from contracts.events import MODELS
from contracts.wire.columns import EVENT, KINDS, NUMBERS, plain_schema


def test_file_schemas_store_dictionary_columns_as_strings() -> None:
    text = {pa.dictionary(pa.int32(), pa.string()): pa.string(), NUMBERS: pa.map_(pa.string(), pa.float64())}
    for coded, plain in zip(EVENT, plain_schema(EVENT), strict=True):
        assert plain == coded.with_type(text.get(coded.type, coded.type))


def test_each_kind_of_event_has_a_pydantic_model() -> None:
    assert tuple(MODELS) == KINDS
