"""The kernel's fast array functions agree with plain Python."""

import numpy as np
import pyarrow as pa
import pytest

from sinks.formats.arrays import DictionaryColumn
from unit_metrics.kernel.arrays import find_hashes, hash_rows, hash_texts
from unit_metrics.kernel.call_outcomes import hash_call_ids
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.lake.hashing import hash_ids


@pytest.mark.parametrize("count", [1, 2, 1_000])
def test_a_hash_is_found_in_its_first_row(count):
    wanted = hash_rows(np.arange(count + 3))
    hashes = np.random.default_rng(count).choice(wanted, count)
    first_rows = {value: row for row, value in reversed([*enumerate(hashes)])}
    assert find_hashes(wanted, hashes).tolist() == [first_rows.get(value, -1) for value in wanted]


@pytest.mark.parametrize("function", [hash_texts, hash_ids])
def test_an_outcome_has_the_hash_of_its_call(function):
    ids = pa.array(["skipped", "é.call", None, ".call", "7#done", "8", "9.call.call"])[1:]
    hashes, _ = hash_call_ids(ids, DictionaryColumn.encode(pa.repeat("done", 6)), np.ones(6, bool), function)
    assert (hashes == function(pa.array(["é", None, "", "7", "8", "9.call"])).view(np.int64)).all()


@pytest.mark.parametrize("field_count", [1, 16, 17, 40])
def test_events_may_have_any_number_of_fields(field_count):
    values = [{f"f{field}": field + step for field in range(0, field_count, step)} for step in (3, 1, 2)]
    maps = pa.array(values, pa.map_(pa.string(), pa.float64()))
    events = NamedEvents(pa.table({"kind": ["outcome"] * 3, "event": ["done"] * 3, "values": maps}))
    for name in (f"f{field}" for field in range(field_count + 1)):
        np.testing.assert_array_equal(events.numbers(name), [row.get(name, np.nan) for row in values])
