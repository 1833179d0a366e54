"""Dropping unused dictionary entries changes no row."""

import pyarrow as pa
import pytest

from sinks.formats.dictionaries import UnusedEntries, without_unused_entries

TEXTS = pa.array(["a", "b", None, "c"]).dictionary_encode()
NUMBERS = pa.MapArray.from_arrays([0, 1, None, 2, 3], TEXTS.drop_null(), pa.array([1.0, 2.0, 3.0]))
ROWS = pa.table({"texts": TEXTS, "numbers": NUMBERS})


def unused(*pieces):
    entries = UnusedEntries()
    for rows in pieces:
        entries.add(rows)
    return entries.texts()


@pytest.mark.parametrize(
    "rows", [ROWS[1:3], ROWS[2:3], ROWS[:0], ROWS.take([3, 0]), pa.concat_tables([ROWS[:1], ROWS[2:]])]
)
def test_only_unused_entries_are_dropped(rows):
    compacted = without_unused_entries(rows)
    assert (compacted.schema, compacted.to_pylist()) == (rows.schema, rows.to_pylist())
    assert unused(rows)
    assert unused(compacted) == []


def test_an_entry_that_another_batch_of_the_file_uses_is_used():
    assert unused(ROWS[:1], ROWS[1:3]) == [("texts", "c"), ("numbers", "c")]


def test_a_single_entry_is_unused_if_all_rows_are_null():
    rows = pa.table({"texts": pa.array(["a", None]).dictionary_encode()})
    assert (unused(rows), unused(rows[1:])) == ([], [("texts", "a")])


def test_rows_are_not_copied_for_the_empty_text_or_a_text_of_another_chunk():
    rows = pa.table({"texts": pa.array(["", "a", "b"]).dictionary_encode()})
    chunked = pa.concat_tables([rows[1:2], rows[2:]])
    assert without_unused_entries(chunked) is chunked


def test_chunks_with_different_dictionaries_do_not_use_each_others_entries():
    first, second = (pa.array(texts).dictionary_encode() for texts in (["a", "forgotten"], ["a", "b"]))
    rows = pa.table({"texts": pa.chunked_array([first[:1], second[1:]])})
    assert unused(rows) == [("texts", "forgotten")]
    assert unused(without_unused_entries(rows)) == []


def test_a_column_of_nulls_is_not_copied_for_the_empty_text():
    rows = pa.table({"texts": pa.array(["", None]).dictionary_encode()})[1:]
    assert without_unused_entries(rows) is rows
