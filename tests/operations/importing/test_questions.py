"""If a table is ambiguous, the import asks the user instead of guessing."""

import os
import pty
import shlex
import subprocess

import pytest

from cli.main import main
from contracts.errors import UnreadableTable
from operations.importing.choices import ImportChoices, choices_per_answer
from operations.importing.names import MetricDefaults, control_of, metric_defaults
from readout.decide.explain.explanation import summary
from tests.support.commands import EVIDENCE, PYTHONPATH
from tests.support.importing_user import ARMS, at, tickets


def share(control, candidate, yes=1, no=0):
    return lambda n, x: yes if x < (control, candidate)[n % 2] else no


def asked(plan):
    return [(question.severity, str(question.answers[0]) if question.answers else "") for question in plan.questions]


def metrics(plan):
    return {
        metric.name: (metric.role, metric.goal, metric.aggregate) for metric in plan.starters[0].contract.all_metrics
    }


@pytest.mark.parametrize(
    ("name", "sense"),
    [
        ("Total cost (USD)", MetricDefaults("decrease", "sum")),
        ("usage.cost", MetricDefaults("decrease", "sum")),
        ("cost_per_session", MetricDefaults("decrease")),
        ("latencyMs", MetricDefaults("decrease", "mean")),
        *(
            (name, MetricDefaults())
            for name in ("score", "not_solved", "cost_savings", "time_on_page", "unresolved", "error_free")
        ),
    ],
)
def test_only_unambiguous_column_names_are_interpreted_without_asking(name, sense):
    assert metric_defaults(name) == sense


@pytest.mark.parametrize(
    ("names", "control"),
    [
        (["candidate", "production"], "production"),
        (["B", "A"], "A"),
        (["1", "0"], "0"),
        (["gpt-4.1", "gpt-4o"], None),
        (["old", "baseline", "new"], None),
        (["no", "maybe"], None),
    ],
)
def test_the_control_is_not_chosen_by_the_alphabet(names, control):
    assert control_of(names) == control


def test_an_ordinary_table_has_no_open_questions(user):
    plan = user.plan(
        tickets(cost=lambda _, x: f"${x:.4f}", plan=lambda _, x: "abc"[int(x * 3)], turns=lambda _, x: int(x * 9))
    )
    assert plan.questions == []
    assert metrics(plan)["cost"] == ("guardrail", "decrease", "sum")
    assert metrics(plan)["turns"][0] == "other"
    assert plan.starters[0].contract.rollback_rules["worse_than_control"].metric == "solved"


def several(n, _):
    return f"c{n // 6 * 2 + n % 2}"


OPEN = {
    "goal": ({"hallucinated": share(0.1, 0.4)}, ("open", "--metric hallucinated:decrease")),
    "goal without a measure of success": (
        {"solved": None, "cost": lambda _, x: x, "score": lambda _, x: x},
        ("open", "--metric score:decrease"),
    ),
    "control": ({"variation": lambda n, _: "xy"[n % 3 > 0]}, ("open", "--control y")),
    "variation": (
        {"variation": None, "model": lambda n, _: ("old", "new")[n % 2], "age_group": lambda _, x: "ab"[x < 0.5]},
        ("open", "--variation age_group"),
    ),
    "aggregate": ({"ticket": several, "correct": share(0.5, 0.5)}, ("open", "--metric correct:mean")),
    "a total in each row": ({"ticket": several, "cost": lambda n, _: n // 6 + 0.5}, ("open", "--metric cost:sum")),
    "rows of few users": ({"distinct_id": lambda n, _: f"u{n % 40}"}, ("open", "--unit distinct_id")),
    "numbered customers": ({"org": lambda n, _: n % 40}, ("open", "--unit org")),
    "words": ({"state": share(0.9, 0.6, "done", "stuck")}, ("unused", "--ignore state")),
    "empty cells": (
        {"exception": lambda n, x: f"no. {n}" if n % 2 and x < 0.3 else ""},
        ("unused", "--ignore exception"),
    ),
    "numbers in text": ({"took": lambda n, x: f"{100 + x * 300 + n % 2 * 150:.1f} ms"}, ("unused", "--ignore took")),
    "experiments": ({"experiment_id": lambda n, _: "ab"[n % 3 > 0]}, ("unfit", "--where experiment_id=b")),
    "same units": ({"ticket": lambda n, _: f"q{n // 2}"}, ("unfit", "")),
    "same questions": ({"question": lambda n, _: f"why {n // 2}?"}, ("unfit", "--ignore question")),
    "totals by their name": ({"ticket": None, "visitors": lambda _, x: int(x * 99)}, ("unfit", "--rows-are-units")),
    "totals by their times": ({"ticket": None, "time": lambda n, _: at(n // 2 * 60)}, ("unfit", "--rows-are-units")),
}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("columns", "expected"), OPEN.values(), ids=OPEN)
def test_each_open_question_is_resolved_by_its_first_suggested_answer(user, columns, expected):
    rows = tickets(**columns)
    plan = user.plan(rows)
    assert asked(plan)[0] == expected

    for settled in choices_per_answer(ImportChoices(), plan.questions[:1])[:1]:
        options = {name: getattr(settled, name) for name in ImportChoices.__dataclass_fields__}
        again = user.plan(rows, **options | {"metrics": map(str, settled.metrics)})
        assert plan.questions[0].text not in [question.text for question in again.questions]


@pytest.mark.slow
def test_one_value_of_a_column_can_be_a_metric(user):
    plan = user.plan(tickets(state=share(0.9, 0.6, "done", "stuck")), metrics=["state=done:increase"])
    assert (plan.questions, metrics(plan)) == ([], {"state_done": ("primary", "increase", "any")})
    with pytest.raises(UnreadableTable, match="no row has 'Dne' in 'state'; it has 'done'"):
        user.plan(tickets(state=lambda *_: "done"), metrics=["state=Dne"])


def test_the_column_that_contains_control_is_chosen_as_the_variation(user):
    plan = user.plan(
        tickets(variation=None, age_group=lambda _, x: ("18-34", "35+")[x < 0.5], split=lambda n, _: ARMS[n % 2])
    )
    assert (plan.questions, [*plan.starters[0].contract.variations]) == ([], ["candidate", "control"])


@pytest.mark.slow
def test_a_rare_misspelling_does_not_become_a_variation(user):
    rows = tickets()
    rows[0]["variation"], rows[2]["variation"], rows[4]["variation"] = "Control", "contrl", "\uff43ontrol."
    assert [row.line for row in user.imports("x.csv", *rows).bad_rows] == [4]
    assert user.query("SELECT variation, count(*) FROM units_x GROUP BY ALL") == [("candidate", 200), ("control", 199)]


@pytest.mark.slow
def test_yes_no_words_status_columns_and_per_call_rows_are_read(user):
    columns = {
        "solved": None,
        "ticket": lambda n, _: f"c{n}" if n % 2 == 0 else f"c{n // 8 * 8 + 1}",  # four calls in each of the candidate's
        "result": lambda n, _: ("PASS", "FAIL")[n % 2],
        "spend": lambda n, _: 1 + n % 3 if n < 16 else 2,
        "status": lambda n, _: "failure" if n == 3 else "success",
    }
    assert user.imports("x.csv", *tickets(**columns)).findings.open_questions == []
    assert user.query("SELECT unit_id, result, spend, failed FROM units_x WHERE unit_id IN ('c0', 'c1')") == [
        ("c0", 1, 1, False),
        ("c1", 0, 8, True),
    ]


@pytest.mark.nightly
@pytest.mark.slow
def test_each_experiment_of_a_file_gets_its_flag(user):
    rows = tickets(experiment_id=lambda n, _: "ab"[n // 2 % 4 > 0])
    with pytest.raises(UnreadableTable, match="names several experiments"):
        user.imports("x.csv", *rows)
    flags = [user.imports("x.csv", where=(("experiment_id", name),)).flags for name in "ab"]
    assert flags == [["x_a"], ["x_b"]]
    assert user.query("SELECT (SELECT count(*) FROM units_x_a), (SELECT count(*) FROM units_x_b)") == [(100, 300)]


@pytest.mark.nightly
@pytest.mark.slow
def test_the_printed_commands_settle_one_question_after_another(user, monkeypatch, capsys):
    rows = tickets(
        1_000,
        solved=None,
        variation=lambda n, _: ("small", "tiny")[n % 2],
        hallucinated=share(0.1, 0.25),
        cost=lambda _, x: 1 + x,
    )
    findings = user.imports("x.csv", *rows).findings
    assert len(findings.open_questions) == 2
    assert user.contract("x").rollback_rules == {}
    assert user.readout("x").proposal is None

    assert [command.partition("x.csv ")[2] for command in findings.commands] == ["--control small", "--control tiny"]
    command, *_ = user.imports("x.csv", control="small").findings.commands
    assert command.endswith("--control small --metric hallucinated:decrease --metric cost")
    monkeypatch.chdir(user.folder)
    monkeypatch.setattr("sys.argv", shlex.split(command))
    with pytest.raises(SystemExit) as stopped:
        main()
    assert not stopped.value.code
    assert "Roll back tiny\nWorse on hallucinated" in capsys.readouterr().out
    assert user.query("SELECT count(*) FROM facts") == [(1_000,)]


@pytest.mark.nightly
@pytest.mark.slow
def test_an_unused_column_that_differs_holds_back_a_winner_until_it_is_ignored(user):
    user.imports("x.csv", *tickets(1_000, solved=share(0.4, 0.7), state=share(0.9, 0.6, "done", "stuck")))
    assert user.readout("x").proposal is None
    user.imports("x.csv", ignored=("state",))
    assert user.readout("x").proposal == "expand"


@pytest.mark.nightly
@pytest.mark.slow
def test_questions_are_asked_interactively_on_a_terminal(user):
    user.save("x.csv", *tickets(1_000, solved=None, score=share(0.4, 0.7)))
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"yes\n2\n")
    shown = subprocess.check_output(
        [*EVIDENCE, "import", "--local", "x.csv"],
        cwd=user.folder,
        env={"PYTHONPATH": PYTHONPATH, "PATH": os.environ["PATH"], "EVIDENCE_BOOTSTRAP_SERVERS": "127.0.0.1:1"},
        stdin=terminal,
        stderr=terminal,
        text=True,
    )
    assert "2  --metric score:increase" in os.read(keyboard, 9_999).decode()
    assert "Expand candidate" in shown
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.slow
def test_for_a_wide_table_the_first_question_is_which_columns_are_outcomes(user):
    facts = {f"fact{letter}": lambda _, x: x for letter in "abcdefgh"}
    rows = tickets(solved=None, **facts, exam=lambda n, x: x + n % 2, cost=lambda _, x: x)
    [question] = user.plan(rows).questions
    assert question.text.startswith("Which columns are outcomes")
    assert [*map(str, choices_per_answer(ImportChoices(), [question])[0].metrics)] == ["exam", "cost"]
    assert len(user.plan(rows, metrics=["exam", "cost"]).questions) == 1


def test_suggested_commands_answer_only_the_first_open_question(user):
    plan = user.plan(tickets(solved=None, quality=lambda n, x: x - n % 2, duration=lambda _, x: x))
    goals = [
        [metric.goal for metric in choices.metrics] for choices in choices_per_answer(ImportChoices(), plan.questions)
    ]
    assert goals == [["decrease", None], ["increase", None], []]


@pytest.mark.slow
def test_a_time_column_is_chosen_only_if_it_is_unambiguous(user):
    columns = {"time": None, "signup_at": lambda n, _: at(-n)}
    assert asked(user.plan(tickets(**columns, seen_at=lambda n, _: at(n)))) == [("open", "--time signup_at")]
    plan = user.plan(tickets(**columns, exposed_at=lambda n, _: at(n)))
    assert (plan.questions, plan.tables[0].layout.roles["time"].column.title) == ([], "exposed_at")


@pytest.mark.slow
def test_the_single_look_option_gives_a_verdict_for_a_small_finished_experiment(user):
    user.imports("x.csv", *tickets(200, solved=lambda n, _: int(n // 2 * 37 % 100 < (42, 62)[n % 2])))
    assert "--single-look" in summary(user.readout("x"))
    user.imports("x.csv", single_look=True)
    assert user.readout("x").proposal == "expand"


@pytest.mark.slow
def test_the_where_option_and_metric_conditions_both_filter_by_table_columns(user):
    user.settings.flags.mkdir()
    user.save(
        "flags/x.yaml",
        "flag: {key: x, type: string, variations: {control: a, candidate: b}}",
        "experiment: {key: y, primaryMetric: solved, metrics: {solved: {event: e, field: solved, where: {plan: pro},",
        "  kind: proportion, aggregate: any, window: 1h, goal: increase}}}",
    )
    rows = tickets(12, plan=lambda n, _: ("pro", "free", "staff")[n % 3])
    user.imports("x.csv", *rows, flag="x", where=(("plan!", "staff"),))
    assert user.query("SELECT count(*), count(solved) FROM units_x") == [(8, 4)]
