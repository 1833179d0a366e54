"""`evidence gate` reads results as evaluation tools write them."""

import json
import re
import sys
from zipfile import ZIP_DEFLATED, ZipFile

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cli.main import main
from tests.support.pages import ROOT, Terminal, docs, exchanges, rehearse

FLAG = str(ROOT / "examples" / "gate" / "answer_model.yaml")
ROWS = [
    {"case": case, "variation": name, "correct": case % 5 > 0, "cost": 0.25}
    for case in range(100)
    for name in ("control", "candidate")
]


@pytest.fixture
def gate(tmp_path, monkeypatch, capsys):
    """Give a function that returns the exit code, and the result or the error."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["evidence", "gate", FLAG, "--json", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        out, err = capsys.readouterr()
        assert not (tmp_path / "lake").exists()
        return ended.value.code, json.loads(out)["results"][0] if out else err

    return run


@pytest.mark.slow
def test_the_release_guide_runs(tmp_path):
    rehearse(Terminal(tmp_path), exchanges("The offline gate", docs("releasing")))


def test_all_formats_give_the_same_result(gate, tmp_path):
    pq.write_table(pa.Table.from_pylist(ROWS), "a.parquet")
    (tmp_path / "a.json").write_text(json.dumps(ROWS[::-1], indent=1))
    models = {"control": "openai/gpt-4.1", "candidate": "gpt-5-mini"}
    lines = [f"{row['case']};{models[row['variation']]};{'PASS' if row['correct'] else 'FAIL'};0,25 €" for row in ROWS]
    (tmp_path / "a.csv").write_text("\r\n".join(["ID;Model;Grade;Cost", *lines]), "utf-8-sig")

    options = ["--case", "id", "--variation", "model", "--score", "correct=grade"]
    outcomes = [gate("a.parquet"), gate("a.json"), gate("a.csv", *options)]
    assert [(code, result["scores"]) for code, result in outcomes] == [(0, outcomes[0][1]["scores"])] * 3


def test_an_error_counts_against_the_candidate_whatever_its_score(gate, tmp_path):
    failing = [row | {"error": {"message": "timeout"}} for row in ROWS[1:40:2]]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, [*failing, *ROWS[0:40:2], *ROWS[40:]])))
    code, result = gate("a.jsonl")
    assert (code, result["status"], result["scores"][0]["incomplete_cases"]) == (1, "open", 20)
    assert result["worst_cases"][0] == {"name": "correct", "case": "1", "control_value": 1, "value": None}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("case,variation,cost\n1,control,1", "has no column .correct.*--score NAME=COLUMN"),
        ("case,variation,correct,cost\n1,control,1,1", "the results are of control; add files"),
        ("case,variation,correct,cost\n1,control,1,1\n1,new,1,1", "does not name one variation"),
        ("case,correct,cost\n1,1,1", "write it as control=a.csv"),
        ("case,variation,correct,cost\n1,control,1,1\n1,candidate,1,much", "is not a number"),
    ],
)
def test_unusable_input_is_one_line_and_no_verdict(gate, tmp_path, text, problem):
    (tmp_path / "a.csv").write_text(text)
    code, error = gate("a.csv")
    assert code == 2
    assert re.fullmatch(f"evidence: .*{problem}.*\n", error)


def inspect_log(model, grades):
    task = {"task": "sums", "model": model, "dataset": {"sample_ids": [0, 1, 2, 3]}, "config": {"epochs": 2}}
    usage = {"model_usage": {model: {"total_cost": 0.5}}}
    answers = [
        {"scores": {"match": {"value": grade}}, **usage} if grade else {"error": {"message": "x"}} for grade in grades
    ]
    samples = [{"id": case, "epoch": epoch, **answer} for case, answer in enumerate(answers) for epoch in (1, 2)]
    return {"version": 2, "status": "success", "eval": task, "samples": samples}


@pytest.mark.parametrize("grades", [["C", "C", "I", None], "CCI"], ids=["an error", "a sample that never ran"])
def test_two_passes_of_four_in_inspect_logs_score_one_half(gate, tmp_path, grades):
    (tmp_path / "a.json").write_text(json.dumps(inspect_log("openai/gpt-4.1", "CIIC"), indent=2))
    log = inspect_log("mockllm/model", grades)
    with ZipFile("b.eval", "w", ZIP_DEFLATED) as archive:
        for number, sample in enumerate(log.pop("samples")):
            archive.writestr(f"samples/{number}.json", json.dumps(sample))
        archive.writestr("header.json", json.dumps(log))

    assert "add --score correct=NAME with one of: cost, match" in gate("a.json", "candidate=b.eval")[1]
    code, result = gate("a.json", "candidate=b.eval", "--score", "correct=match")
    assert (code, result["scores"][0]["control_value"], result["scores"][0]["value"]) == (1, 0.5, 0.5)
