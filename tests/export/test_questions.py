"""The manual's questions have the right answers, for the flag of `evidence init` and the events of the client."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import duckdb
import pytest

from contracts.flags import load_contract
from contracts.times import to_microseconds
from evidence_client import Assignment, Evidence, MemoryPublisher
from evidence_client.evidence import GUARDRAIL
from examples.rollback_loop.model_server import chat
from runtime.clock import Clock
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage
from sinks.worker_reports import write_report
from tests.support.exported_tables import Exported
from tests.support.pages import blocks, docs
from tests.support.pipeline.lab import Lab
from tests.support.pipeline.reports import worker_report
from tests.support.readout.answer_lake import flag_in_its_test
from tests.support.readout.lakes import joined

pytestmark = pytest.mark.slow

START = datetime(2026, 6, 1, tzinfo=UTC)
NOW = START + timedelta(days=4, minutes=30)


def publish_with_client(lab):
    """Publish 40 users with two tasks each. Under v2, half of them solve none, and get a fallback for the second.

    These users give their first answer a thumb down, and it fails a check. Four users of v1 have a third request fail.
    Every fifth user buys for 10. Each task has a tool, which fails before a fallback.
    """
    published = MemoryPublisher()
    now = START
    evidence = Evidence(published, clock=lambda: now.timestamp())  # noqa: PLW0108 - `now` changes
    for number in range(40):
        variation, model = [("v1", "gpt-4o"), ("v2", "gpt-4.1")][number % 2]
        suffers = number % 4 == 3
        user = Assignment("answer", f"user_{number}", variation, "user")
        for task in range(2):
            now = START + timedelta(days=number // 20, minutes=number + 100 * task)
            with evidence.run(user) as run:
                with suppress(KeyError), run.tool("refund" if task else "search"):
                    if suffers and task:
                        raise KeyError
                run.answered(chat("gpt-4o" if suffers and task else model)[0], cost=0.01)
                if suffers and task:
                    run.fell_back(model_route="gpt-4o")
            evidence.outcome(user, "task_done", {"solved": not suffers})
            is_bad = suffers and not task
            run.guardrail("unsafe", is_bad, severity="warning")
            evidence.outcome(user, "feedback", {"up": not is_bad}, user_request_id=run.user_request_id)
        if number % 5 == 0:
            evidence.outcome(user if number % 10 else user.unit_id, "purchase", {"amount": 10})
        if number % 10 == 0:
            now += timedelta(minutes=100)
            with suppress(TimeoutError), evidence.run(user):
                raise TimeoutError

    for days_ago in (7, 6):  # before the test; only the later day is among the last seven
        now = NOW - timedelta(days=days_ago)
        with evidence.run(Assignment("answer", "user_0", "v1", "user")) as run:
            run.answered(chat("gpt-4o")[0], cost=100)
        run.guardrail("unsafe", value=True, severity="warning")
        run.outcome("feedback", {"up": False})
        run.outcome("purchase", {"amount": 1000})

    now = START + timedelta(minutes=30)
    for unit_id in ("user_0", "in_no_test", None):
        with evidence.run(unit_id=unit_id) as run:
            run.answered(chat("gpt-4.1")[0], cost=1)
    evidence.outcome(Assignment("answer", "user_2", "v2", "user"), "copied", {})  # the user has v1
    evidence.outcome(Assignment("answer", "user_2", "v3", "user"), "copied", {})  # rejected

    now = START + timedelta(days=4)  # ends the others' windows
    with evidence.run(Assignment("answer", "newest", "v1", "user")) as run:
        run.answered(chat("gpt-4o")[0], cost=0.5)
    for topic in ("exposures", "outcomes", "guardrails"):
        lab.publish(topic, *(json.dumps(body).encode() for body in getattr(published, topic)))
    rejected = [body.get("variation") for body in published.outcomes].index("v3")
    lab.record_times["outcomes", rejected] = to_microseconds(NOW - timedelta(days=1))
    return published.outcomes[-1]["latencyMs"]


class StoppedClock(Clock):
    """Stands at `NOW`."""

    def now(self):
        return to_microseconds(NOW)


def ask_all(exported):
    """Yield the sorted rows of each query, as texts. The files that queries read must be in the working directory."""
    exported.run()
    questions, _, _ = docs("analysing").partition("## pandas and Polars")
    views, *queries = (block.text for block in blocks("", "sql", questions))
    with duckdb.connect() as connection:
        connection.execute(views)
        for query in queries:
            at_the_time = query.replace("current_date", f"DATE '{NOW.date()}'").replace("now()", f"TIMESTAMPTZ '{NOW}'")
            answer = connection.sql(at_the_time)
            rounded = (
                f'round("{name}", 6)' if kind == "DOUBLE" else f'"{name}"'
                for name, kind in zip(answer.columns, answer.types, strict=True)
            )
            yield [
                [*row]
                for row in answer.select(", ".join(f"{column}::TEXT" for column in rounded)).order("ALL").fetchall()
            ]


def write_own_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiers = (f"user_{number},{'free' if number % 4 < 2 else 'paid'}\n" for number in range(40))
    (tmp_path / "customers.csv").write_text("user_id,tier\n" + "".join(tiers))
    (tmp_path / "invoice.csv").write_text("day,model,amount\n2026-06-01,gpt-4.1,3.5\n2026-06-01,o3,2\n")


def test_the_questions(tmp_path, monkeypatch):
    flag = flag_in_its_test(START)
    lab = Lab(contracts=(flag,))
    latency = publish_with_client(lab)
    lake = joined(tmp_path / "lake", lab)
    exported = Exported(SimpleNamespace(root=lake), tmp_path / "analytics", clock=StoppedClock())
    write_own_files(tmp_path, monkeypatch)
    answers = partial(ask_all, exported)

    by_model, invoiced, daily_users, causes, slow, tools, unpriced, p95, thumbs, hits, one_user, *of_the_join = (
        answers()
    )
    assert invoiced == [
        ["2026-06-01", "gpt-4.1", "3.5", "3.15", "0.35", None, "0"],
        ["2026-06-01", "gpt-4o", None, "0.25", "-0.25", None, "0"],
        ["2026-06-01", "o3", "2.0", None, "2.0", None, None],
    ]
    assert [[*row[:2], *row[3:]] for row in tools] == [
        ["refund", "40", "0.25", "KeyError"],
        ["search", "40", "0.0", None],
    ]
    marks, mismatched, rejected, *of_the_test = of_the_join
    assert [row[:2] for row in slow] == [["gpt-4.1", "33"], ["gpt-4o", "53"]]
    assert by_model == [["gpt-4.1", "3.3", "0", "0.0"], ["gpt-4o", "101.0", "0", str(round(4 / 56, 6))]]
    assert [users for _, users in daily_users] == ["1", "1", "21", "20", "1"]
    assert causes == [["gpt-4o", "TimeoutError", "4"]]
    assert unpriced == [["gpt-4.1", "0.0", None], ["gpt-4o", str(round(4 / 57, 6)), "[TimeoutError]"]]
    assert p95 == [["v1", "1", str(float(latency))]]
    assert thumbs == [["gpt-4.1", "30", "0.666667"], ["gpt-4o", "50", "1.0"]]
    assert hits == [["gpt-4.1", "unsafe", "30", "10"], ["gpt-4o", "unsafe", "50", "0"]]
    events_of_a_task = ["ai_tool_call", "ai_model_call", "ai_model_route_exposure", "task_done", "feedback", GUARDRAIL]
    assert sorted(row[3] for row in one_user) == sorted(events_of_a_task * 2)

    assert marks == [
        ["v1", "[]", "21"],
        ["v1", "[variation_mismatch]", "1"],
        ["v2", "[]", "10"],
        ["v2", "[fallback_contaminated]", "10"],
    ]
    assert mismatched == [["user_2", "v2", "copied", "2026-06-01 00:30:00+00"]]
    assert rejected == [["answer", "unknown_variation", "variation", "open", "1"]]

    users, spend, revenue, conversion, lasting, trend, by_tier, running, finished = of_the_test
    assert users == [["v1", "21", "0"], ["v2", "20", "10"]]
    assert spend == [["v1", "45", "0.9"], ["v2", "40", "0.4"]]
    assert revenue == [["v1", "40.0"], ["v2", "40.0"]]
    [(variation, control_value, value, low, high, _)] = conversion
    assert (variation, control_value, value) == ("v2", "1.0", "0.5")
    assert float(low) < -0.5 < float(high)
    assert finished == []
    assert lasting == [], "ten users a day are too few; test_over_time.py has more"
    assert trend == [[f"2026-06-0{day}", *figure] for day in (1, 2) for figure in (("v1", "1.0"), ("v2", "0.5"))]
    assert by_tier == [["free", "v1", "1.0"], ["free", "v2", "1.0"], ["paid", "v1", "1.0"], ["paid", "v2", "0.0"]]
    assert [row[2:5] for row in running] == [["ab", "v2", "solved"]]
    assert all(running[0][6:8])  # the headline and its explanation

    ended = load_contract(
        flag.text.replace("}]", f"}}, {{state: decision, from: {NOW:%Y-%m-%dT%H:%M:%SZ}}}]", 1), "answer.yaml"
    )
    ContractStore(LocalStorage(lake)).backdate(ended, to_microseconds(NOW), "here")
    *_, running, finished = answers()
    assert (finished, running) == ([["answer_test", "v2", "solved", "1.0", "0.5", "too_few"]], [])

    write_report(LocalStorage(lake), worker_report(to_microseconds(NOW), flags_without_file=["answer"]))
    assert [*answers()][-1] == finished
    assert exported.ask("SELECT DISTINCT state FROM results") == [("removed",)]


@pytest.mark.nightly
def test_the_next_release_changes_no_answer_about_the_test(tmp_path, monkeypatch):
    flag = flag_in_its_test(START)
    lab = Lab(contracts=(flag,))
    publish_with_client(lab)
    write_own_files(tmp_path, monkeypatch)
    lake = joined(tmp_path / "lake", lab)
    exported = Exported(SimpleNamespace(root=lake), tmp_path / "analytics", clock=StoppedClock())
    queries = [block.text for block in blocks("", "sql", docs("analysing").partition("## pandas and Polars")[0])][1:]
    before = [*ask_all(exported)]
    assert exported.ask("SELECT DISTINCT counts_until FROM units") == [(None,)]

    began = NOW - timedelta(minutes=20)
    text = flag.text.replace("answer_test", "next_test").replace(f"{START:%Y-%m-%dT%H:%M}", f"{began:%Y-%m-%dT%H:%M}")
    lab.contracts = (load_contract(text, "answer.yaml"),)
    ContractStore(LocalStorage(lake)).backdate(lab.contracts[0], to_microseconds(began), "here")
    published = MemoryPublisher()
    evidence = Evidence(published, clock=(began + timedelta(minutes=1)).timestamp)
    for number in range(40):
        user = Assignment("answer", f"user_{number}", "v1" if number % 3 else "v2", "user")
        with evidence.run(user) as run:
            run.answered(chat("gpt-4o" if number % 3 else "gpt-4.1")[0], cost=50)
        run.outcome("task_done", {"solved": False})
        run.outcome("feedback", {"up": False})
        run.guardrail("unsafe", value=True, severity="warning")
        evidence.outcome(user.unit_id, "purchase", {"amount": 500})
    writer = lab.writer(LocalStorage(lake))
    for topic in ("exposures", "outcomes", "guardrails"):
        lab.publish(topic, *(json.dumps(body).encode() for body in getattr(published, topic)))
        lab.read(writer, topic, at_end=True)
    lab.checkpoint(writer, close=True)

    answers = zip(queries, before, ask_all(exported), strict=True)
    about_the_test = [(old, new) for query, old, new in answers if "answer_test" in query]
    assert len(about_the_test) == 9
    assert [new for _, new in about_the_test] == [old for old, _ in about_the_test]
    assert exported.ask("SELECT DISTINCT experiment_key, counts_until IS NULL FROM units ORDER BY 1") == [
        ("answer_test", False),
        ("next_test", True),
    ]
