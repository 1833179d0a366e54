"""A metric's field that becomes unreadable raises one warning, with the field and its new type."""

import asyncio
import json
import math
from itertools import count

import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import ContractBook, load_contract
from contracts.times import format_time
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.guard.type_watch import TypeWatch
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.settings import Settings
from signals.store import SignalStore
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, NOON, arrived

BOOK = ContractBook([load_contract(FLAG, "route.yaml")])
ABSENT = object()


class Service:
    """Sends outcomes through a worker's decoder to its watch, a minute apart unless told otherwise."""

    def __init__(self):
        self.now = NOON
        self.store = SignalStore(MemoryStorage())
        self._offsets = count()
        self.restart_worker()

    def restart_worker(self):
        self.watch = TypeWatch(SignalPublisher(Settings(), self.store, Clock()))
        self.watch.set_contracts(BOOK)

    def send(self, values, variation="candidate", step=MINUTE, field="resolved", **more):
        records = []
        for value in values:
            self.now += step
            event = {"event": "done", "unitId": "u", "timestamp": format_time(self.now, "microseconds")} | more
            event |= {"flagKey": "route", "variation": variation} if variation else {}
            event |= {} if value is ABSENT else {field: value}
            records.append(arrived(next(self._offsets), json.dumps(event).encode()))
        decoded = BatchDecoder(BOOK, 1 << 20, DAY).decode("outcome", "outcomes", records, self.now)
        self.watch.observe(decoded, decoded.count_odd_fields())
        return self

    def open_signals(self, later=0):
        asyncio.run(self.watch.report(self.now + later))
        return [signal.summary for signal in self.store.all() if signal.is_open(self.now + later)]


@pytest.fixture
def service():
    return Service()


@pytest.mark.parametrize("variation", ["candidate", None])
@pytest.mark.parametrize(
    ("value", "form"),
    [("yes, solved", "text"), (math.nan, "NaN"), (math.inf, "infinite"), ([1], "a list"), ({"a": 1}, "an object")],
)
def test_a_field_of_another_type_raises_one_warning_with_that_type(service, variation, value, form):
    service.send([True, False] + [value] * 5, variation).open_signals()
    [summary] = service.send([value] * 5, variation).open_signals()
    assert summary == (
        f"since 2026-06-07 12:03 UTC, the field resolved in done is {form}, not a number or boolean, "
        "so there are no values for resolved"
    )
    assert [(signal.severity, signal.rule) for signal in service.store.all()] == [("warning", "field:done.resolved")]
    assert [*service.watch.unreadable_fields()] == [(("route", "done", "resolved"), form)]


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("values", "step", "warns"),
    [
        pytest.param(["a"] * 4, MINUTE, False, id="four texts"),
        pytest.param(["a"] * 5, MINUTE // 2, True, id="five texts in two minutes"),
        pytest.param(["a"] * 5, MINUTE // 2 - 1, False, id="five texts in less time"),
        pytest.param(["a", ABSENT, ABSENT] * 5, MINUTE, True, id="an optional field turns into text"),
        pytest.param(["a"] * 9 + [True], MINUTE, False, id="values are back"),
        pytest.param(["true", "0"] * 9, MINUTE, False, id="readable texts"),
        pytest.param([ABSENT] * 200, MINUTE, False, id="never there"),
    ],
)
@pytest.mark.parametrize("batch", [7, 2_000])
def test_a_warning_needs_a_lasting_loss(service, values, step, warns, batch):
    for start in range(0, len(values), batch):
        service.send(values[start : start + batch], step=step)
    assert len(service.open_signals()) == warns


def test_the_warning_names_the_variation_if_another_has_values(service):
    [summary] = service.send(["a"] * 5).send([True], "control").open_signals()
    assert "the field resolved in done of candidate is text" in summary
    assert service.send([True], "control").open_signals() == [summary]


def test_a_partition_that_is_read_later_neither_hides_nor_feigns_a_loss(service):
    service.send(["a"] * 5)
    service.now = NOON - HOUR
    service.send([True] * 5)
    service.now = NOON + HOUR
    assert service.open_signals()

    assert not service.send([True]).open_signals()
    service.now = NOON + 10 * MINUTE
    assert not service.send(["a"] * 9).open_signals(later=HOUR)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_warning_ends_when_the_values_are_back(service, restarts):
    assert service.send(["a"] * 5).open_signals()
    if restarts:
        service.restart_worker()
    assert service.send(["a"]).send([True], "control").open_signals()
    assert not service.send([True]).open_signals()


@pytest.mark.parametrize(("step", "lasts"), [(HOUR, True), (HOUR + 1, False)])
def test_the_warning_ends_an_hour_after_the_last_event_of_its_variation(service, step, lasts):
    assert service.send(["a"] * 5).open_signals()
    assert bool(service.send([True], "control", step).open_signals()) == lasts


def test_the_warning_ends_a_day_after_the_last_event_or_with_its_metric(service):
    assert service.send(["a"] * 5).open_signals(DAY - 1)
    assert not service.open_signals(DAY)
    assert not service.open_signals(2 * DAY)
    assert len(service.store.all()) == 1

    assert service.send(["a"] * 5, step=DAY).open_signals()
    service.watch.set_contracts(ContractBook())
    assert not service.open_signals()


@pytest.mark.parametrize(("texts", "later", "is_suspect"), [(1, HOUR - 1, True), (1, HOUR, False), (5, HOUR, True)])
def test_a_single_text_postpones_the_warning_of_a_lost_field_for_an_hour(service, texts, later, is_suspect):
    assert bool(service.send(["a"] * texts).watch.suspects(service.now + later)) == is_suspect
