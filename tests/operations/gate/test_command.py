"""`evidence gate` reads results as evaluation tools write them."""

import json
import re
import sys
from compression import zstd
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZIP_DEFLATED, ZIP_ZSTANDARD, ZipFile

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


def save(document, name="saved.json"):
    Path(name).write_text(json.dumps(document))
    return name


@pytest.fixture
def gate(tmp_path, monkeypatch, capsys):
    """Give a function that returns the exit code, and the result or the error."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments, flag=FLAG):
        monkeypatch.setattr(sys, "argv", ["evidence", "gate", flag, "--json", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
        out, err = capsys.readouterr()
        assert not (tmp_path / "lake").exists()
        return ended.value.code, json.loads(out)["results"][0] if out else err

    return run


@pytest.mark.nightly
@pytest.mark.slow
def test_the_release_guide_runs(tmp_path):
    rehearse(Terminal(tmp_path), exchanges("", docs("offline-gate")))


def test_all_formats_give_the_same_result(gate, tmp_path):
    pq.write_table(pa.Table.from_pylist(ROWS), "a.parquet")
    (tmp_path / "a.json").write_text(json.dumps(ROWS[::-1], indent=1))
    models = {"control": "openai/gpt-4.1", "candidate": "gpt-5-mini"}
    lines = [f"{row['case']};{models[row['variation']]};{'PASS' if row['correct'] else 'FAIL'};0,25 €" for row in ROWS]
    (tmp_path / "a.csv").write_text("\r\n".join(["ID;Model;Grade;Cost", *lines]), "utf-8-sig")

    options = ["--case", "id", "--variation", "model", "--score", "correct=grade"]
    outcomes = [gate("a.parquet"), gate("a.json"), gate("a.csv", *options)]
    assert [(code, result["scores"]) for code, result in outcomes] == [(0, outcomes[0][1]["scores"])] * 3


def test_an_error_without_a_score_counts_against_the_candidate_until_a_rerun(gate, tmp_path):
    failing = [row | {"correct": None, "error": {"message": "timeout"}} for row in ROWS[1:40:2]]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, [*failing, *ROWS[0:40:2], *ROWS[40:]])))
    code, result = gate("a.jsonl")
    assert (code, result["status"], result["scores"][0]["incomplete_cases"]) == (1, "open", 20)
    assert result["worst_cases"][0] == {"name": "correct", "case": "1", "control_value": 1, "value": None}

    code, result = gate("a.jsonl", save(ROWS[1:40:2]))
    assert (code, result["inputs"]["candidate"]) == (0, {"cases": 100, "rows": 100, "errors": 0, "unscored": 0})


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("case,variation,cost\n1,control,1", "has no column .correct.*--score NAME=COLUMN"),
        ("case,variation,correct,cost\n1,control,1,1", "the results cover control; add files"),
        ("case,variation,correct,cost\n1,control,1,1\n1,new,1,1", "does not identify a variation"),
        ("case,correct,cost\n1,1,1", "write it as control=a.csv"),
        ("case,variation,correct,cost\n1,control,1,1\n1,candidate,1,much", "is not a number"),
    ],
)
def test_unusable_input_gives_a_one_line_error_and_no_verdict(gate, tmp_path, text, problem):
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
def test_inspect_logs_show_the_accuracy_that_inspect_reports(gate, tmp_path, grades):
    (tmp_path / "a.json").write_text(json.dumps(inspect_log("openai/gpt-4.1", "CIIC"), indent=2))
    log = inspect_log("mockllm/model", grades)
    with ZipFile("b.eval", "w", ZIP_DEFLATED) as archive:
        for number, sample in enumerate(log.pop("samples")):
            archive.writestr(f"samples/{number}.json", json.dumps(sample))
        archive.writestr("header.json", json.dumps(log))

    assert "add --score correct=NAME with one of: cost, match" in gate("a.json", "candidate=b.eval")[1]
    code, result = gate("a.json", "candidate=b.eval", "--score", "correct=match")
    assert (code, result["scores"][0]["control_value"], result["scores"][0]["value"]) == (1, 0.5, pytest.approx(2 / 3))


@pytest.mark.parametrize("frame_size", [20, 10_000], ids=["several frames", "one frame"])
def test_an_inspect_log_may_have_zstandard_entries(gate, tmp_path, monkeypatch, frame_size):
    def compress(data):
        return b"".join(zstd.compress(data[start : start + frame_size]) for start in range(0, len(data), frame_size))

    monkeypatch.setattr("zipfile._get_compressor", lambda *_: SimpleNamespace(compress=compress, flush=bytes))
    (tmp_path / "a.json").write_text(json.dumps(inspect_log("openai/gpt-4.1", "CIIC")))
    log = inspect_log("mockllm/model", "CCCI")
    with ZipFile("b.eval", "w", ZIP_ZSTANDARD) as archive:
        for number, sample in enumerate(log.pop("samples")):
            archive.writestr(f"samples/{number}.json", json.dumps(sample))
        archive.writestr("header.json", json.dumps(log))

    _, result = gate("a.json", "candidate=b.eval", "--score", "correct=match")

    assert result["scores"][0]["value"] == 0.75


NAMES = ("control", "candidate")
BY_CASE = {f"q{case}": {"correct": case % 5 > 0, "cost": 0.25} for case in range(100)}
FILTERED = [row | {"filter": "loose"} for row in ROWS] + [row | {"filter": "strict", "correct": 0} for row in ROWS]
SUBJECTS = [row | {"case": row["case"] % 50, "topic": row["case"] // 50} for row in ROWS]
SHAPES = {
    "inside an object": ({"run": {"totals": [{"cost": 50}], "rows": ROWS}}, ""),
    "by variation and case": (dict.fromkeys([*NAMES, "o3"], BY_CASE), ""),
    "by case and variation": ({case: dict.fromkeys(NAMES, row) for case, row in BY_CASE.items()}, ""),
    "runs with totals": (
        [
            {"variation": name, "cost": 25, "rows": [{"case": case, **row} for case, row in BY_CASE.items()]}
            for name in NAMES
        ],
        "",
    ),
    "other labels": ({"old": BY_CASE, "new": BY_CASE}, "--label control=old --label candidate=new"),
    "failed assertions": ([row | {"error": None if row["correct"] else "wrong"} for row in ROWS], ""),
    "a rerun after ERROR": ([ROWS[0] | {"correct": "ERROR"}, *ROWS], ""),
    "repeats": ([row | {"n": number} for row in ROWS for number in (1, 2)], "--repeat n"),
    "two filters": (FILTERED, "--where filter=loose"),
    "two subjects": (SUBJECTS, "--case topic --case case"),
}


@pytest.mark.slow_variations
@pytest.mark.parametrize("shape", SHAPES)
def test_common_file_layouts_give_the_measured_values(gate, shape):
    document, options = SHAPES[shape]
    code, result = gate(save(document), *options.split())
    assert code == 0, result
    assert [result["scores"][0][name] for name in ("control_value", "value", "units")] == [0.8, 0.8, 100]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (FILTERED, "differ in the column 'filter'"),
        (SUBJECTS, "differ in the column 'topic'"),
        ([row | {"question": number} for number, row in enumerate(ROWS)], "a different 'question'"),
        ([row | {"case": number} for number, row in enumerate(ROWS)], "no case in common"),
    ],
)
def test_rows_of_different_cases_are_not_compared(gate, rows, problem):
    code, error = gate(save(rows))
    assert code == 2
    assert problem in error


@pytest.mark.parametrize("score", [0, "ERROR"])
def test_a_candidate_that_answers_nothing_does_not_pass(gate, score):
    assert gate(save([row | {"correct": score, "error": "timeout"} for row in ROWS]))[0] == 1


def test_a_margin_written_as_5_instead_of_a_fraction_is_refused(gate):
    Path("flag.yaml").write_text(Path(FLAG).read_text().replace("margin: 0.05", "margin: 5"))
    assert "write 0.05" in gate(save(ROWS), flag="flag.yaml")[1]


def test_a_candidate_log_that_is_passed_as_control_is_refused(gate):
    log = save(inspect_log("openai/gpt-5-mini", "CCCC"))
    assert "swap the files" in gate(f"control={log}", "--score", "correct=match")[1]


CALL = {"event": "model", "output": {"usage": {"total_cost": 0.5}}}


@pytest.mark.parametrize(
    "usage",
    [
        {"model_usage": {"gpt-5-mini": {"total_cost": 0.5}, "o3": {"total_cost": 9}}},
        {"model_usage": {"gpt-5-mini": {"total_cost": 9.5}}, "role_usage": {"grader": {"total_cost": 9}}},
        {"model_usage": {"gpt-5-mini": {"total_cost": 1}}, "events": [CALL, {"type": "scorers"}, CALL]},
    ],
)
def test_the_cost_excludes_calls_of_the_judge_model(gate, usage):
    log = inspect_log("gpt-5-mini", "CCCC")
    log["samples"] = [sample | usage for sample in log["samples"]]
    _, result = gate(save(log), save(inspect_log("gpt-4.1", "CCCC"), "a.json"), "--score", "correct=match")
    assert result["scores"][1]["value"] == 0.5


LONG = ["case,variation,correct,cost", *(f"{row['case']},{row['variation']},{row['correct']:d},0.25" for row in ROWS)]
WIDE = ["case,control_correct,candidate_correct,control_cost,candidate_cost", "sum,1,1,2,2", "sort,0,0,2,2"]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("lines", "totals", "cases"),
    [
        (LONG, ["Total,,160,50"], 100),
        (LONG, [",,160,50"], 100),
        (LONG, ["Average,control,80%,0.25", "Average,candidate,80%,0.25"], 100),
        (WIDE, ["Grand Total:,1,1,4,4", "Mean,0.5,0.5,2,2"], 2),
    ],
)
def test_rows_of_totals_are_not_cases(gate, lines, totals, cases):
    Path("plain.csv").write_text("\n".join(lines))
    Path("totals.csv").write_text("\n".join([*lines, *totals]))
    (_, plain), (_, with_totals) = gate("plain.csv"), gate("totals.csv")
    assert with_totals["scores"] == plain["scores"]
    assert with_totals["scores"][0]["units"] == cases
