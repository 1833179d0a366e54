"""Today's spend by model follows the table `model_calls`."""

import io
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import DAY, HOUR
from export.destination.table import TableFile
from export.spend import MAX_MODELS, OTHER_MODELS, TodaysSpend

NOON = DAY + 12 * HOUR


def table(reads=None, **files):
    """Return a table with a file for each keyword, such as `d2_07` for 07:00 on 2 January 1970."""
    by_key = {f"dt=1970-01-0{name[1]}/{name[3:]}": calls for name, calls in files.items()}

    def read(key):
        if reads is not None:
            reads.append(key)
        content = io.BytesIO()
        models, costs = zip(*by_key[key], strict=True)
        pq.write_table(pa.table({"model": pa.array(models, pa.string()), "cost": pa.array(costs, "f8")}), content)
        return content.getvalue()

    return SimpleNamespace(files=lambda: {key: TableFile(repr(calls), 1) for key, calls in by_key.items()}, read=read)


def test_only_changed_files_are_read_and_midnight_resets_the_spend():
    spend, reads = TodaysSpend(), []
    assert spend.by_model(NOON) == {}
    earlier = {"d1_day": [("a", 100)], "d2_07": [("a", 1), ("b", None), (None, 4)]}
    spend.update(table(**earlier, d2_08=[("a", 2)]), NOON)
    spend.update(table(reads, **earlier, d2_08=[("a", 2), ("b", 8)]), NOON)

    assert (spend.by_model(NOON), reads) == ({"a": 3, "b": 8, OTHER_MODELS: 4}, ["dt=1970-01-02/08"])
    assert spend.by_model(2 * DAY) == {OTHER_MODELS: 0}


def test_the_cheapest_models_share_a_label():
    spend = TodaysSpend()
    spend.update(table(d2_day=[(f"model {cost}", cost) for cost in range(1, MAX_MODELS + 3)]), NOON)
    assert (len(spend.by_model(NOON)), spend.by_model(NOON)[OTHER_MODELS]) == (MAX_MODELS + 1, 1 + 2)
