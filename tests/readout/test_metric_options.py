"""`where`, `after` and tables of traces mean the same in facts, views, readouts, rules and commands."""

import pyarrow as pa
import pytest

from contracts.errors import ContractError
from signals.unit_values.observations import IGNORED
from signals.unit_values.observing import observe_metric
from sinks.committing.manifest import SCHEMA_VERSION
from sinks.maintenance.forgetting import UnitRemover
from tests.support.lake.auditing import audited, newest, replace_manifest, wrong
from tests.support.lake.searching import files_with
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row
from tests.support.readout.units import read_unit_path

pytestmark = pytest.mark.nightly

ODD = 'it\'s "late"'
ESCALATED = metric(None, "proportion", "happened", "decrease", where={"status": ["escalated", ODD]})
METRICS = {
    "escalated": ESCALATED,
    "top_cost": metric("cost", "mean", "sum", "decrease", where={"rating": "5", "channel": "chat"}),
    "returns": metric(None, "mean", "count", "increase", "3d", after="1d"),
}
SEVERE = {"guardrail": "unsafe", "where": {"severity": "severe", "confirmed": True, "source": "judge"}}
SEVERE |= {"kind": "mean", "aggregate": "count", "window": "1h", "goal": "decrease"}
EXPECTED = [("a", 1, 2, 1), ("b", 1, 0, 0), ("c", 0, 4, 2), ("d", 0, 0, 0)]


def play_of(root, metrics, **fields) -> Play:
    return Play(root, metrics=metrics, primaryMetric=next(iter(metrics)), guardrailMetrics=[], **fields)


@pytest.fixture
def play(tmp_path) -> Play:
    play = play_of(tmp_path, METRICS | {"severe": SEVERE}, attributes=["plan"])
    play.lab.storage = play.storage
    outcomes = {
        "a": [(MINUTE, {"status": "escalated", "rating": 5, "channel": "chat", "cost": 2}), (1, {"status": "closed"})],
        "b": [(MINUTE, {"status": ODD, "rating": 5, "channel": "mail", "cost": 3}), (1 - MINUTE, {}), (3, {})],
        "c": [(MINUTE, {"status": "Escalated", "rating": "5", "attributes": {"channel": "chat"}, "cost": 4})],
        "d": [(MINUTE, {"note": "private", "rating": 4, "channel": "chat", "cost": 5})],
    }
    outcomes["c"] += [(1.5, {"status": "escalated"}), (2, {})]
    for unit, own in outcomes.items():
        play.expose(0, unit, "candidate")
        for day, fields in own:
            play.send("outcomes", day, unit, "candidate", event="done", **fields)
    for unit, severity, source in [("a", "severe", "judge"), ("b", "info", "judge"), ("c", "severe", "user")]:
        check = {"guardrail": "unsafe", "value": 1, "severity": severity, "confirmed": True, "source": source}
        play.send("guardrails", MINUTE, unit, "candidate", event="review", **check)
    play.expose(0, "e", "control")
    play.expose(9, "later", "control")
    return play


@pytest.mark.slow
def test_open_and_closed_units_have_the_same_values_everywhere(play) -> None:
    for close in (False, True):
        play.work(close=close)
        for view in ("units_route", "comparison_route"):
            query = f"SELECT unit_id, escalated, top_cost, returns, severe FROM {view} WHERE unit_id < 'e' ORDER BY 1"  # noqa: S608
            assert play.ask(query) == [(*values, values[0] == "a") for values in EXPECTED]

    values = "coalesce(escalated, 0), coalesce(top_cost, 0), coalesce(returns, 0)"
    assert play.ask(f"SELECT unit_id, {values} FROM metrics_route ORDER BY 1")[:4] == EXPECTED  # noqa: S608
    assert audited(play.lab).clean

    [under] = read_unit_path(play.root, "c").flags
    assert {each.name: (each.value, len(each.records)) for each in under.metrics} == {
        "escalated": (0, 0),
        "top_cost": (4, 1),
        "returns": (2, 2),
        "severe": (0, 0),
    }


def test_only_text_fields_that_metrics_name_are_stored_and_forget_deletes_them(play) -> None:
    play.work()
    assert play.ask("SELECT attributes FROM events WHERE unit_id = 'd' AND kind = 'outcome'") == [
        ({"channel": "chat"},)
    ]
    assert files_with(play.storage, "Escalated")
    UnitRemover(play.storage, ["c"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)
    assert files_with(play.storage, "Escalated") == []


def test_rollback_rules_apply_the_same_metric_options(play) -> None:
    writer = play.lab.reader()
    events = pa.Table.from_batches(play.lab.checkpoint(writer, close=False).events)
    contract = play.contract()
    for name, units in {"escalated": ["a", "b", "c"], "top_cost": ["a", "c"]}.items():
        seen = observe_metric(contract, contract.metric(name), events)
        seen = seen.at(~seen.is_exposure)
        outcomes = events.filter(pa.compute.equal(events["kind"], "outcome"))
        assert outcomes["unit_id"].filter(pa.array(seen.value != IGNORED)).to_pylist() == units


@pytest.mark.slow
def test_events_without_a_flag_also_keep_their_text_fields(tmp_path) -> None:
    play = play_of(tmp_path, {"escalated": ESCALATED})
    play.lab.storage = play.storage
    play.send("outcomes", MINUTE, "a", None, event="done", status="escalated")
    play.work()
    play.expose(0, "a", "control")
    play.expose(1, "later", "control")
    play.work()
    assert play.ask("SELECT escalated FROM units_route WHERE unit_id = 'a'") == [(1,)]
    assert audited(play.lab).clean


@pytest.mark.slow
@pytest.mark.parametrize(("status", "is_better"), [({"status": "closed"}, True), ({}, False)])
def test_zero_matching_events_is_a_win_only_if_the_field_is_still_sent(tmp_path, status, is_better) -> None:
    play = play_of(tmp_path, {"escalated": ESCALATED}, minimumUnits=100)
    for number, (day, unit, variation) in enumerate(play.units(0, 8, 800)):
        usual = {"status": "closed" if number % 3 else "escalated"}
        play.call(day, unit, variation, **(usual if variation == "control" else status))
    assert (row(play.read(), "escalated").verdict == "better") == is_better


@pytest.mark.slow
def test_scores_belong_to_the_call_with_their_trace(tmp_path) -> None:
    helpful = {"table": "scores.csv", "columns": {"trace": "trace", "value": "value"}, "where": {"name": "helpful"}}
    helpful |= {"kind": "mean", "aggregate": "mean", "window": "1h", "goal": "increase"}
    play = play_of(tmp_path, {"solved": SOLVED, "helpful": helpful})
    lines = ["trace,name,value", "unknown,helpful,9", f"{1:032},tone,polite"]
    for number, (day, unit, variation) in enumerate(play.units(0, 2, 200), 1):
        play.call(day, unit, variation, ran={"traceId": f"{number:032}"})
        lines += [f"{number:032},helpful,{0.6 if variation == 'control' else 0.8}", f"{number:032},other,5"]
    (tmp_path / "scores.csv").write_text("\n".join(lines))

    compared = row(play.read(), "helpful")
    assert (compared.control_value, compared.value) == pytest.approx((0.6, 0.8))
    assert play.ask("SELECT DISTINCT helpful FROM units_route WHERE helpful > 0 ORDER BY 1") == [(0.6,), (0.8,)]
    [under] = read_unit_path(play.root, "u1").flags
    assert next(each.value for each in under.metrics if each.name == "helpful") in {0.6, 0.8}


TABLE = {"table": "t.csv", "kind": "mean", "aggregate": "count", "window": "1h", "goal": "increase"}


@pytest.mark.parametrize(
    ("definition", "rule", "message"),
    [
        (SOLVED | {"after": "1h"}, {}, "after: must be shorter than window"),
        (SOLVED | {"where": {"variation": "a"}}, {}, "is a standard field of events"),
        (SOLVED | {"where": {"status": []}}, {}, "where.status"),
        (SOLVED | {"where": {"status": {"above": "a"}}}, {}, "must be text, a number, true or false"),
        (SOLVED | {"after": "1m"}, {"below": 0.5, "window": "1h", "minimumUnits": 10}, "use a rule with worseBy"),
        (TABLE | {"columns": {"trace": "t", "time": "at"}}, {}, "time: is given by the exposure"),
        (TABLE | {"columns": {"unit": "u"}}, {}, "time: is missing; add it, or name a trace"),
        (TABLE | {"columns": {"trace": "t"}, "unit": "customer"}, {}, "unit: cannot be used with columns.trace"),
    ],
)
def test_contradictory_metric_options_are_refused(tmp_path, definition, rule, message) -> None:
    with pytest.raises(ContractError, match=message):
        play_of(tmp_path, {"m": definition}, rollbackWhen={"r": {"metric": "m", **rule}} if rule else None)


@pytest.mark.slow
def test_the_audit_accepts_how_earlier_versions_counted_quoted_numbers_and_negative_ratings(
    tmp_path, monkeypatch
) -> None:
    play = play_of(tmp_path, {"liked": metric("thumb", "proportion", "each", "increase", where={"release": "1.1"})})
    play.lab.storage = play.storage
    play.expose(0, "a", "control")
    for thumb, release in [(1, "1.1"), (-1, "1.10")]:
        play.send("outcomes", MINUTE, "a", "control", event="done", thumb=thumb, release=release)
    play.expose(1, "later", "control")
    with monkeypatch.context() as earlier:
        earlier.setattr("contracts.flags.Contract.quoted_fields", frozenset())
        earlier.setattr("unit_metrics.kernel.aggregating.as_counted", lambda _, values: values)
        play.work()
    assert play.ask("SELECT liked FROM metrics_route") == [(0,)]
    assert wrong(audited(play.lab)) == {"facts": {"different": 1}, "events": {"different": 2}}

    replace_manifest(play.storage, newest(play.storage).model_copy(update={"schema_version": SCHEMA_VERSION - 1}))
    assert audited(play.lab).clean
