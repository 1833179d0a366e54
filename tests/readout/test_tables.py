"""Readouts of metrics that read a table outside the lake."""

import json
from datetime import timedelta
from io import BytesIO

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from obstore.store import from_url

from readout.decide.readout import readout
from readout.observe.lake import observe
from tests.support.pages import blocks, docs
from tests.support.readout.lakes import BEGIN, FLAG, experiment, written

pytestmark = pytest.mark.slow

REFUNDS = (
    "{table: refunds.csv, columns: {unit: conversation, time: refunded at, value: amount}, kind: mean, aggregate: sum, "
    "missing: 0, window: 1d, goal: decrease}"
)


def flag(**metrics):
    lines = "".join(f"    {name}: {of}\n" for name, of in metrics.items())
    return FLAG.replace("  primaryMetric", f"{lines}  primaryMetric")


def saved(lake, units, name="refunds.csv"):
    """Write a refund of each candidate's conversation, an hour after its exposure, as a spreadsheet would."""
    rows = [
        f"{unit.name};{BEGIN + timedelta(minutes=unit.minute + 60):%d.%m.%Y %H:%M};1.234,50"
        for unit in units
        if unit.variation == "candidate"
    ]
    lines = ["Refunds in June", "conversation;refunded at;amount", *rows]
    (lake / name).write_text("\n".join(lines), encoding="utf-8-sig")


def test_a_metric_reads_a_table(tmp_path):
    units = experiment(400)
    lake = written(tmp_path / "lake", units, flag(refunds=REFUNDS))
    saved(lake, units)
    found = observe(lake, "answers", BEGIN + timedelta(days=20))
    refunds = found.candidates["candidate"].metrics["refunds"]
    assert [sample.summary.value for sample in refunds.overall] == [0, 1234.5]
    assert refunds.coverage.problem is None


def test_an_unreadable_table_does_not_affect_other_metrics(tmp_path):
    lake = written(tmp_path / "lake", experiment(400), flag(refunds=REFUNDS))
    found = readout(observe(lake, "answers", BEGIN + timedelta(days=20)))
    (resolved, refunds) = found.metrics
    assert resolved.value is not None
    assert (refunds.value, refunds.problem) == (None, f"there is no file {lake}/refunds.csv, or it is empty")


def test_the_documented_example_table_is_read_from_a_bucket(tmp_path, s3, bucket_lake):
    """A customer is a plan here, of which there are two. Only `**` crosses a `/` in a pattern."""
    bucket, _, _ = bucket_lake.rpartition("/")
    (example,) = (block for block in blocks("", "yaml", docs("defining-metrics")) if "s3://warehouse" in block.text)
    text = example.text.replace("s3://warehouse", bucket).replace("customer_id", "plan")
    refunds = json.dumps(yaml.safe_load(text)["metrics"]["refunds"])
    lake = written(tmp_path / "lake", experiment(100), flag(refunds=refunds))
    times = [BEGIN + timedelta(days=2), BEGIN + timedelta(days=9)]  # the second one is after the window
    store = from_url(bucket, client_options={"allow_http": True})
    for name, amount in (("1", 2), ("2", 3), ("old/1", 100)):
        file = BytesIO()
        rows = {"customer": ["team", "enterprise"], "refunded_at": times, "amount": [amount, amount]}
        pq.write_table(pa.table(rows), file)
        store.put(f"refunds/{name}.parquet", file.getvalue())
    samples = observe(lake, "answers", BEGIN + timedelta(days=20)).candidates["candidate"].metrics["refunds"].overall
    assert sum(each.summary.value * each.units for each in samples if each.summary) == 5
    assert sum(each.units for each in samples) == 2
