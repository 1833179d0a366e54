"""`requests` has each attempt and each cost once, and `record_problems` each record that went wrong."""

import tracemalloc

import pytest

from contracts.wire.markers import DELETED_MARKER, VERSION_MARKER
from contracts.wire.positions import PositionSet
from export.index.links import MAX_REQUEST_HOURS
from sinks.replay_ledger import ReplayLedger
from sinks.waivers import Waiver, write_waiver
from tests.support.exported_tables import REQUEST_ROWS, Exported, requests_of_kernel
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow

SECOND, HOUR = 1 / 86400, 1 / 24
UNNAMED = dict.fromkeys(["modelRoute", "promptVersion", "retrievalProfile"], "none")
NO_ROUTE = dict.fromkeys(UNNAMED)


@pytest.fixture
def play(tmp_path):
    return Play(tmp_path / "lake")


@pytest.fixture
def exported(play, tmp_path):
    return Exported(play, tmp_path / "tables")


def ask(exported, sql, table="requests"):
    exported.play.work()
    exported.export.daily.sweep()
    exported.written = exported.round()
    return exported.ask(sql, table)


def measure(play, day, unit, name, cost, **more):
    identity = {"eventId": f"{name}.call"} if name else {}
    fields = {"event": "ai_model_call", "latencyMs": 1000, "estimatedCost": cost, "outputTokens": 5, **identity}
    play.send("outcomes", day, unit, "candidate", **fields | more)


def test_a_request_has_the_model_to_group_by_and_marks_that_are_never_null(play, exported):
    stories = {
        "answered": [{"modelRoute": "gpt-4.1-2025-04-14"}],
        "cancelled": [UNNAMED | {"cancelled": True}],
        "drifted": [{"modelRoute": "mini"}],
        "failed": [UNNAMED | {"failed": True}],
        "fell back": [NO_ROUTE | {"failed": True}, {"modelRoute": "gpt-4o-2024-08-06", "fallbackUsed": True}],
        "other prompt": [{"promptVersion": "p0"}],
    }
    for unit, attempts in stories.items():
        for number, ran in enumerate(attempts):
            play.expose(1 + number * SECOND, unit, "candidate", userRequestId="r", eventId=f"e{number}", **ran)
            measure(play, 1 + (number + 1) * SECOND, unit, f"e{number}", 0.5)

    columns = "model, ending, failed, cancelled, fallback_used, route_drift, attempts, latency_ms, cost, output_tokens"
    assert ask(exported, f"SELECT {columns} FROM requests ORDER BY unit_id") == [  # noqa: S608
        ("gpt-4.1", "usable", False, False, False, False, 1, 1000, 0.5, 5),
        ("gpt-4.1", "cancelled", False, True, False, False, 1, 1000, 0.5, 5),
        ("mini", "usable", False, False, True, True, 1, 1000, 0.5, 5),
        ("gpt-4.1", "failed", True, False, False, False, 1, 1000, 0.5, 5),
        ("gpt-4o", "usable", False, False, True, False, 2, 2000, 1, 10),
        ("gpt-4.1", "usable", False, False, False, True, 1, 1000, 0.5, 5),
    ]
    same = "SELECT DISTINCT planned_model, experiment_key, input_tokens FROM requests"
    assert exported.ask(same, "requests") == [("gpt-4.1", "first", None)]


@pytest.mark.nightly
def test_counts_and_costs_are_those_of_the_readout(play, exported):
    for day, unit, variation in play.units(0, 1, 40):
        play.expose(day, unit, variation, traceId=unit, failed=True)
        play.expose(day + SECOND, unit, variation, traceId=unit, failed=unit.endswith("3"))
        play.call(day + 600 * SECOND, unit, variation)
    play.work()
    exported.run()
    of_units = "SELECT sum(requests), sum(failures), sum(retries) FROM units"
    assert exported.ask("SELECT count(*), sum(failed::INT), sum(attempts - 1) FROM requests") == exported.ask(of_units)
    assert exported.ask(of_units) == [(80, 4, 40)]


@pytest.mark.nightly
@pytest.mark.parametrize("pause", [2 * SECOND, 5 * HOUR, 9])
@pytest.mark.parametrize("key", ["userRequestId", "traceId"])
def test_a_request_stays_in_the_hour_of_its_start_however_late_its_parts_are(play, exported, key, pause):
    start = 1 - SECOND
    totals = "SELECT dt::TEXT, attempts, failed, cost FROM requests"
    play.expose(start, "ada", "candidate", eventId="a", failed=True, **{key: "r"})
    assert ask(exported, totals) == [("2026-06-08", 1, True, None)]

    play.expose(start + pause, "ada", "candidate", eventId="b", **{key: "r"})
    assert ask(exported, totals) == [("2026-06-08", 2, False, None)]
    measure(play, start + 2 * pause, "ada", "b", 3)
    assert ask(exported, totals) == [("2026-06-08", 2, False, 3)]
    measure(play, start + 3 * pause, "ada", "b", 4, **{VERSION_MARKER: 1})
    assert ask(exported, totals) == [("2026-06-08", 2, False, 4)]


@pytest.mark.nightly
def test_an_outcome_without_an_id_moves_to_an_attempt_of_another_hour_that_fits_better(play, exported):
    costs = "SELECT event_id, cost FROM requests ORDER BY 1"
    play.expose(1 - SECOND, "ada", "candidate", eventId="a")
    measure(play, 1 + HOUR - 2 * SECOND, "ada", None, 3)
    assert ask(exported, costs) == [("a", 3)]
    play.expose(1 + HOUR + SECOND, "ada", "candidate", eventId="b")  # its clock is ahead
    assert ask(exported, costs) == [("a", None), ("b", 3)]


@pytest.mark.nightly
@pytest.mark.parametrize("day", [1 + 60 * SECOND, 5], ids=["dated early", "dated late"])
def test_a_late_thumb_rewrites_no_request(play, exported, day):
    for start in (1, 5):
        play.expose(start, "ada", "candidate", eventId=f"e{start}", userRequestId=f"r{start}")
        measure(play, start + SECOND, "ada", f"e{start}", 1)
    play.expose(5.5, "bob", "candidate")
    ask(exported, "FROM requests SELECT 1")

    play.send("outcomes", day, "ada", "candidate", event="thumbs", eventId="e1#thumbs", userRequestId="r1", down=True)
    ask(exported, "FROM requests SELECT 1")
    assert [name.partition("/")[0] for name in exported.written] == ["events_once", "record_problems"]


@pytest.mark.nightly
def test_calls_of_other_days_decide_what_is_a_flag_evaluation_and_which_outcome_has_the_cost(play, exported):
    rows = "SELECT unit_id, cost FROM requests ORDER BY 1"
    play.expose(1, "ada", "candidate", **NO_ROUTE)
    play.expose(1, "bob", "control")
    play.send("outcomes", 1 + SECOND, "bob", "control", event="done", estimatedCost=7)
    assert ask(exported, rows) == [("ada", None), ("bob", 7)]

    play.expose(9, "cy", "candidate", eventId="c")
    measure(play, 9 + SECOND, "cy", "c", 2)
    assert ask(exported, rows) == [("bob", None), ("cy", 2)]
    assert exported.ask(REQUEST_ROWS, "requests") == requests_of_kernel(play)


@pytest.mark.nightly
def test_an_edit_of_the_route_leaves_earlier_requests_without_drift(play, exported):
    play.expose(1, "before", "candidate")
    play.expose(2, "deployed early", "candidate", modelRoute="gpt-6")
    play.edit(routes={"candidate": {"modelRoute": "gpt-6", "promptVersion": "p1"}})
    play.expose(3, "later", "candidate", modelRoute="gpt-6")
    play.expose(3, "stale", "candidate")
    assert ask(exported, "SELECT planned_model, model, route_drift FROM requests ORDER BY unit_id") == [
        ("gpt-4.1", "gpt-4.1", False),
        ("gpt-6", "gpt-6", False),
        ("gpt-6", "gpt-6", False),
        ("gpt-6", "gpt-4.1", True),
    ]


@pytest.mark.nightly
def test_an_id_that_a_probe_always_sends_joins_attempts_only_within_an_hour(play, exported):
    def probe(hour):
        for second in (10, 11):
            play.expose(hour * HOUR + second * SECOND, "probe", "candidate", userRequestId="always")

    totals = "SELECT count(*), sum(attempts) FROM requests"
    for hour in range(MAX_REQUEST_HOURS):
        probe(3 * hour)
    assert ask(exported, totals) == [(1, 2 * MAX_REQUEST_HOURS)]
    probe(3 * MAX_REQUEST_HOURS)
    assert ask(exported, totals) == [(MAX_REQUEST_HOURS + 1, 2 * MAX_REQUEST_HOURS + 2)]

    probe(3 * MAX_REQUEST_HOURS + 1)
    ask(exported, totals)
    assert len([name for name in exported.written if name.startswith("requests")]) == 1


def written_hours(exported):
    ask(exported, "FROM requests SELECT 1")
    assert exported.ask(REQUEST_ROWS, "requests") == requests_of_kernel(exported.play)
    return [int(name[-2:]) for name in exported.written if name.startswith("requests")]


@pytest.mark.nightly
@pytest.mark.parametrize("names_calls", [True, False], ids=["outcomes with IDs", "outcomes without IDs"])
@pytest.mark.parametrize("key", ["userRequestId", "traceId"])
def test_a_long_job_rewrites_only_the_hours_that_it_can_change(play, exported, key, names_calls):
    def call(hour, unit, **more):
        play.expose(hour * HOUR, unit, "candidate", eventId=f"{unit} {hour}", **more)
        measure(play, hour * HOUR + SECOND, unit, f"{unit} {hour}" if names_calls else None, hour)

    for hour in range(10):
        call(hour + 0.1, "job", **{key: "long"})
    assert written_hours(exported) == [*range(10)]

    newest = [9] if names_calls else [7, 8, 9]
    call(9.2, "ada")
    assert written_hours(exported) == newest
    call(9.3, "job", **{key: "long"})  # it may show that a trace is a conversation, and so divide all its requests
    assert written_hours(exported) == ([0, *newest] if key == "userRequestId" else [*range(10)])
    measure(play, 5.2 * HOUR, "job", "job 5.1" if names_calls else None, 100, **{VERSION_MARKER: 1})
    assert 0 in written_hours(exported)


@pytest.mark.nightly
@pytest.mark.parametrize("first", ["an evaluation", "a copy", "a copy of an earlier hour"])
def test_a_request_begins_with_its_first_attempt_that_counts(play, exported, first):
    if "copy" in first:
        play.expose((0.5 if "earlier" in first else 1.1) * HOUR, "ada", "candidate", eventId="a", userRequestId="q")
    more = NO_ROUTE if first == "an evaluation" else {}
    play.expose(1.5 * HOUR, "ada", "candidate", eventId="a", userRequestId="r", **more)
    for hour in (3, 7, 11):
        play.expose(hour * HOUR, "ada", "candidate", eventId=f"e{hour}", userRequestId="r")
        written_hours(exported)
    assert exported.ask("SELECT attempts FROM requests WHERE user_request_id = 'r'", "requests") == [(3,)]


@pytest.mark.nightly
def test_each_problem_has_its_reason_and_status_but_no_content(play, exported):
    problems = "SELECT problem, field, status, kind, unit_id, event_id FROM record_problems ORDER BY ALL"

    def send(day, unit, variation, name, **more):
        play.send("outcomes", day, unit, variation, event="done", eventId=name, note="secret", **more)

    play.call(1, "ada", "control")
    for name in "abc":
        send(1, "ada", "contrl", name)
    rejected = [("unknown_variation", "variation", "open", "outcome", "ada", name) for name in "abc"]
    send(1.01, "ada", "candidate", "mismatched")
    send(1.01, "ada", "control", "copied"), send(1.01, "ada", "control", "copied")
    send(1.06, "ada", "control", "outside")
    send(1.01, "stranger", "control", "orphan")
    play.work(close=False)
    exported.round()
    assert exported.ask(problems, "record_problems") == rejected

    play.call(2, "bob", "control")
    play.work()
    send(1.02, "ada", "control", "late")
    letters = play.ask('SELECT generation, topic, partition, "offset" FROM refused ORDER BY event_id')
    ledger = ReplayLedger(play.storage, "command")
    ledger.begin(PositionSet(letters[:1]), {})
    ledger.finish(PositionSet(letters[:1]))
    ledger.dismiss(PositionSet(letters[1:2]), 1)
    write_waiver(play.storage, Waiver(1, "sent again", PositionSet(letters[2:])))

    assert [
        (problem, status, name) for problem, _, status, _, _, name in ask(exported, problems, "record_problems")
    ] == [
        ("late", "open", "late"),
        ("no_exposure", "open", "orphan"),
        ("outside_window", None, "outside"),
        ("unknown_variation", "dismissed", "b"),
        ("unknown_variation", "replayed", "a"),
        ("unknown_variation", "waived", "c"),
        ("variation_mismatch", None, "mismatched"),
    ]
    assert exported.ask(
        "SELECT count(*) FROM record_problems WHERE record_problems::TEXT LIKE '%secret%'", "record_problems"
    ) == [(0,)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("time_ms", "day"),
    [(-1, "1970-01-01"), (1_780_000_000_000, "2026-05-28"), (1_780_000_000_000_000, "9999-12-31")],
    ids=["none", "right", "microseconds"],
)
def test_a_rejected_record_with_any_kafka_time_is_written_once_in_little_memory(play, exported, time_ms, day):
    play.lab.record_times["outcomes", 0] = time_ms * 1_000
    play.lab.publish("outcomes", b"junk")
    play.call(1, "ada", "control")
    assert ask(exported, "SELECT dt::TEXT FROM record_problems", "record_problems") == [(day,)]

    tracemalloc.start()
    try:
        assert exported.round() == []
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 5 * 2**20


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("event_id", "changes", "cost"),
    [("a.call", {}, None), ("a#ai_model_call", {DELETED_MARKER: True}, None), ("a.call", {"estimatedCost": 4}, 4)],
)
def test_a_request_follows_a_new_version_of_its_outcome_in_a_later_hour(play, exported, event_id, changes, cost):
    outcome = {"event": "ai_model_call", "eventId": event_id}
    play.expose(1, "ada", "candidate", eventId="a")
    play.send("outcomes", 1 + 5 * HOUR, "ada", "candidate", estimatedCost=3, **outcome)
    assert ask(exported, "SELECT cost FROM requests") == [(3,)]
    play.send("outcomes", 1 + 5 * HOUR, "ada", "candidate", **outcome, **changes, **{VERSION_MARKER: 1})
    assert ask(exported, "SELECT cost FROM requests") == [(cost,)]


@pytest.mark.nightly
@pytest.mark.parametrize(("variation", "cost"), [("control", None), ("candidate", 4)])
def test_a_request_loses_a_cost_that_is_corrected_to_another_variation(play, exported, variation, cost):
    play.expose(1 - SECOND, "ada", "candidate", eventId="a")
    measure(play, 1 + SECOND, "ada", "a", 3)
    assert ask(exported, "SELECT cost FROM requests") == [(3,)]
    correction = {"event": "ai_model_call", "eventId": "a.call", "estimatedCost": 4, VERSION_MARKER: 1}
    play.send("outcomes", 1 + SECOND, "ada", variation, **correction)
    assert ask(exported, "SELECT cost FROM requests") == [(cost,)]
