"""A latency ends with the last chunk that was read, however late a server closes the generator."""

import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from examples.rollback_loop.model_server import chat

CHUNKS = chat("gpt-4.1")[1]
HOUR_MS = 3_600_000


@pytest.fixture
def an_hour_passes(monkeypatch):
    def advance():
        later = SimpleNamespace(perf_counter=lambda: time.perf_counter() + HOUR_MS / 1000)
        for module in ("calls", "reading", "streams"):
            monkeypatch.setattr(f"evidence_client.{module}.time", later)

    return advance


def model():
    yield from CHUNKS


def loop(run):
    with run:
        for chunk in run.answered(model()):
            yield str(chunk)


def delegate(run):
    with run:
        yield from run.answered(model())


def one_by_one(run):
    with run:
        yield from map(run.answered, model())


def after_the_block(run):
    with run:
        stream = run.answered(model())
    yield from map(str, stream)


@pytest.mark.parametrize("service", [loop, delegate, one_by_one, after_the_block])
def test_the_wait_for_the_garbage_collector_is_no_latency(recorder, an_hour_passes, service):
    response = service(recorder.run())
    next(response)
    next(response)
    an_hour_passes()
    del response
    assert recorder.call["timeToFirstTokenMs"] <= recorder.call["latencyMs"] < HOUR_MS
    assert recorder.marks == {"abandoned"}


def test_a_reader_that_left_before_the_first_chunk_has_no_latency(recorder):
    def service():
        with recorder.run() as run, closing(run.answered(model())) as stream:
            yield "Thinking"
            yield from stream

    next(service())
    assert "latencyMs" not in recorder.call
    assert recorder.marks == {"cancelled"}


def test_the_wait_for_a_stalled_model_is_latency(recorder, an_hour_passes):
    def stalling():
        yield from CHUNKS[:2]
        an_hour_passes()
        raise TimeoutError

    with recorder.run() as run, pytest.raises(TimeoutError):
        list(run.answered(stalling()))
    assert recorder.call["latencyMs"] > HOUR_MS
