"""The benchmarks' event streams and their reference results, with few events and without a broker."""

import sys
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.harness import batch
from benchmarks.workloads.stream import PLAIN, Shape, Stream
from contracts.flags import load_contract
from contracts.wire.columns import KINDS
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab

pytestmark = pytest.mark.slow

EVENTS = 3_000
HEAVY = Shape(
    flags=10,
    metrics=40,
    exposures=10,
    outcomes=35,
    guardrails=5,
    text=1_200,
    skew=0.2,
    ids=True,
    window_hours=(24, 1, 6, 12),
)


@pytest.mark.nightly
@pytest.mark.parametrize("shape", [PLAIN, replace(HEAVY, text=40)], ids=["plain", "heavy"])
def test_the_worker_and_the_batch_job_compute_the_same_facts(shape, tmp_path, monkeypatch):
    stream = Stream(shape, EVENTS)
    lab = Lab(contracts=tuple(load_contract(text, "f.yaml") for text in stream.flags.values()))
    for message in stream.messages(0):
        lab.publish(f"{message.kind}s", message.value)
    for directory in ("flags", "lake"):
        (tmp_path / directory).mkdir()
    for file, text in stream.flags.items():
        (tmp_path / "flags" / file).write_text(text)
    for kind in KINDS:
        (tmp_path / f"few-{kind}s.ndjson").write_bytes(b"\n".join(filter(None, lab.logs[f"{kind}s"])))
    writer = lab.writer(LocalStorage(tmp_path / "lake"))
    for topic in lab.logs:
        lab.read(writer, topic, most=100_000, at_end=True)
    lab.checkpoint(writer, close=True)
    facts = tmp_path / "facts.parquet"
    arguments = [str(tmp_path / "flags"), str(tmp_path / "few-"), str(stream.watermark), str(facts)]
    monkeypatch.setattr(sys, "argv", ["batch", *arguments])
    batch.main()
    assert batch.different_facts(tmp_path / "lake", facts, stream.watermark) == []
    assert len(batch.different(f"FROM '{facts}'", f"FROM '{facts}' LIMIT 0")) == 6


def test_a_traffic_shape_sets_the_hot_unit_share_and_message_size() -> None:
    stream = Stream(HEAVY, EVENTS)
    messages = list(stream.messages(0))
    assert len(messages) == stream.count
    keys = [message.key for message in messages]
    assert max(map(keys.count, set(keys))) > len(keys) * 0.1
    assert np.mean([len(message.value or b"") for message in messages]) > 1_500
