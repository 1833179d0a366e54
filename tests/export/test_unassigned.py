"""Requests without a variation, the states of requests, and calls that nested runs share."""
# ruff: noqa: S311 - made-up events

import random
from itertools import count

import pytest

from contracts.durations import DAY
from contracts.events import UNASSIGNED_EVENT
from contracts.wire.markers import GATEWAY_MARKER, VERSION_MARKER
from tests.support.exported_tables import Exported, expire, forget
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow

SECOND, HOUR = 1 / 86400, 1 / 24
CALLS = "SELECT count(*), sum(cost) FROM model_calls"


class Service(Play):
    """Publishes events, and reads the tables after a round."""

    def __init__(self, folder, **fields):
        super().__init__(folder / "lake", **fields)
        self.exported = Exported(self, folder / "tables")

    def request(self, day, request, cost=None, *, unit="ada", **more):
        fields = {"event": UNASSIGNED_EVENT, "userRequestId": request, "attributes": {"modelRoute": "small"}}
        usage = {"estimatedCost": cost, "outputTokens": cost}
        self.send("outcomes", day, unit or f"request:{request}", None, **fields | usage | more)
        self.date_last("outcomes", day)

    def bill(self, day, request, cost, **more):
        self.request(day, request, cost, event="ai_model_call", **more)

    def answer(self, day, request, cost, **more):
        self.expose(day, "ada", "control", eventId=f"at {day}", userRequestId=request)
        call = {"event": "ai_model_call", "eventId": f"at {day}.call", "estimatedCost": cost, "outputTokens": cost}
        self.send("outcomes", day + 5 * SECOND, "ada", "control", **call, **more)

    def tables(self, sql):
        self.work(close=False)
        self.exported.export.daily.sweep()
        self.exported.round()
        return self.exported.ask(sql, "model_calls", "requests")


@pytest.fixture
def service(tmp_path):
    return Service(tmp_path)


def test_the_route_is_kept_if_the_flag_files_list_their_attributes(tmp_path):
    service = Service(tmp_path, attributes=["plan"])
    attributes = {"modelRoute": "gpt-4.1-2025-04-14", "errorType": "429", "plan": "pro", "email": "ada@example.org"}
    service.request(1, "r", failed=True, latencyMs=800, attributes=attributes)
    assert service.tables(
        "SELECT flag_key, state, model, ending, error_type, latency_ms, attributes FROM requests"
    ) == [(None, None, "gpt-4.1", "failed", "429", 800, {"plan": "pro"})]


def test_a_request_needs_no_id_and_no_number(service):
    for second in range(2):
        service.request(1 + second * SECOND, None)
    assert service.tables("SELECT model, ending, cost FROM requests") == [("small", "usable", None)] * 2


def test_a_flags_unit_may_begin_like_that_of_a_job(service):
    service.expose(1, "request:1", "control")
    service.request(1, "2", unit=None)
    for table in ("requests", "model_calls"):
        assert service.tables(f"SELECT unit_id FROM {table} ORDER BY 1") == [("request:1",), (None,)]  # noqa: S608


@pytest.mark.parametrize(("bills", "spend"), [((10, 3), 13), ((10, 3, 500), 513)], ids=["repeats", "further"])
def test_a_bill_counts_once_in_a_request_with_several_runs(service, bills, spend):
    service.answer(1, "r", 10)
    service.request(1, "r", 3)
    for number, cost in enumerate(bills):
        service.bill(1 + number * SECOND, "r", cost)
    assert service.tables(CALLS) == [(2, spend)]


@pytest.mark.nightly
def test_corrections_forget_and_retention_apply(service):
    for day, unit in ((1, "old"), (9, "ada"), (9, "bob")):
        service.request(day, unit, 10, unit=unit, eventId=unit)
    assert service.tables(CALLS) == [(3, 30)]
    service.request(9, "bob", 1, unit="bob", eventId="bob", **{VERSION_MARKER: 1})
    assert service.tables(CALLS) == [(3, 21)]
    forget(service, "ada")
    assert service.tables(CALLS) == [(2, 11)]
    expire(service, events=5 * DAY)
    assert service.tables("SELECT unit_id, cost FROM requests") == [("bob", 1)]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_attempts_and_bills_count_once_in_any_hours_and_order(service, seed, monkeypatch):
    monkeypatch.setattr("export.rows.shares.RECORDS_PER_SHARE", 10)
    chance, costs = random.Random(seed), count(1)
    sends, expected = [], []
    for number in range(25):
        request, user = f"r{number}", f"user_{number % 7}"
        unit, is_logged = chance.choice([user, None]), chance.random() < 0.5
        attempts = [next(costs) for _ in range(chance.randint(1, 3))]
        for attempt, cost in enumerate(attempts):
            day = 1 + number * 5 * HOUR + (attempt * 2 - 1) * SECOND
            sends.append((service.request, day, request, cost, {"unit": unit}))
            if is_logged:
                sends.append((service.request, day + SECOND, request, cost, {"unit": user, GATEWAY_MARKER: True}))
            else:
                sends.append((service.bill, day + chance.choice([SECOND, 2 * HOUR]), request, cost, {"unit": user}))
        expected.append((request, unit, len(attempts), sum(attempts)))

    chance.shuffle(sends)
    for number, (send, *arguments, options) in enumerate(sends):
        send(*arguments, **options)
        if number % 20 == 0 or number > len(sends) - 6:
            service.tables(CALLS)
    assert (
        service.tables("SELECT user_request_id, unit_id, attempts, cost FROM requests ORDER BY requested_at")
        == expected
    )
    by_request = (
        "SELECT user_request_id, unit_id, count(*), sum(cost) FROM model_calls GROUP BY ALL ORDER BY min(called_at)"
    )
    assert service.tables(by_request) == expected


def test_a_request_has_the_state_of_its_time_and_a_new_state_rewrites_no_earlier_day(tmp_path):
    service = Service(tmp_path, states=[("canary", 2), ("ab", 3)])
    for day in (1, 2, 3, 4.1, 4.3):
        service.answer(day, f"r{day}", 1)
    assert service.tables("SELECT list(state ORDER BY requested_at) FROM requests") == [
        (["offline", "canary", "ab", "ab", "ab"],)
    ]

    service.edit(states=[("canary", 2), ("ab", 3), ("decision", 4.2)], close=False)
    assert len({name.split("/")[1] for name in service.exported.round()}) == 1
    assert service.tables("SELECT list(states['route'] ORDER BY called_at) FROM model_calls") == [
        (["offline", "canary", "ab", "ab", "decision"],)
    ]


def test_an_experiment_without_states_is_in_its_test(tmp_path):
    service = Service(tmp_path, states=None)
    service.answer(1, "r", 1)
    assert service.tables("SELECT state FROM requests") == [("ab",)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("outer_began", "has_inner", "variations"),
    [(1, True, {"route": "control"}), (-1, True, {}), (1, False, {"route": "control"})],
    ids=["in one hour", "in two hours", "without its original"],
)
def test_a_shared_call_counts_once(service, outer_began, has_inner, variations):
    calls = [{"estimatedCost": 10, "repeats": "inner/1"}]
    service.answer(1 + outer_began * SECOND, "r", 10, **{"evidence.calls": calls})
    if has_inner:
        service.request(1 + 2 * SECOND, "r", 10, eventId="inner")
    assert service.tables("SELECT cost, variations FROM model_calls") == [(10, variations)]
    assert service.tables("SELECT cost FROM requests WHERE flag_key = 'route'") == [(10,)]
