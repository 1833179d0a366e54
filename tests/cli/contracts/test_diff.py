"""`evidence contracts diff`: files, output and exit codes."""

import json
from pathlib import Path

import pytest

from cli.console import ExitCode
from tests.support.cli_results import Run, complaint
from tests.support.pipeline.records import EXAMPLE


@pytest.fixture(autouse=True)
def sides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make two directories of flag files that hold the example."""
    monkeypatch.chdir(tmp_path)
    for name in ("old", "new"):
        Path(name).mkdir()
        Path(name, "route.yaml").write_text(EXAMPLE, encoding="utf-8")


def change(*edit: str) -> None:
    Path("new", "route.yaml").write_text(EXAMPLE.replace(*edit), encoding="utf-8")  # type: ignore[arg-type]


@pytest.fixture
def diff(contracts: Run) -> Run:
    """Give a function that compares the two sides."""
    return lambda *arguments: contracts("diff", "old", "new", "--as-of", "2026-06-20", *arguments)


@pytest.mark.parametrize(
    ("edit", "fail_on", "code"),
    [
        (["owner: ai_platform", "owner: x"], "epoch", ExitCode.FINE),
        (["support_model_b", "support_model_c"], None, ExitCode.FINE),
        (["support_model_b", "support_model_c"], "breaking", ExitCode.FINE),
        (["support_model_b", "support_model_c"], "epoch", ExitCode.WRONG),
        (["[locale, plan]", "[plan]"], "breaking", ExitCode.WRONG),
        (["[locale, plan]", "[plan]"], "epoch", ExitCode.WRONG),
        (["from: 2026-06-05", "from: 2026-06-08"], "epoch", ExitCode.WRONG),
        (["from: 2026-06-05", "from: 2026-06-08"], "restart", ExitCode.WRONG),
        (["from: 2026-06-05", "from: 2026-06-08"], "breaking", ExitCode.FINE),
    ],
)
def test_fail_on_sets_which_changes_are_an_error(
    diff: Run, edit: list[str], fail_on: str | None, code: ExitCode
) -> None:
    change(*edit)
    ended = diff(*(["--fail-on", fail_on] if fail_on else []))
    assert ended.code == code


def test_each_change_is_a_line_and_each_effect_is_explained(diff: Run) -> None:
    change("support_model_b", "other")
    ended = diff()
    assert ended.code == ExitCode.FINE
    assert ended.out.splitlines() == [
        'new/route.yaml:12: new epoch: flag.variations.candidate.modelRoute: "support_model_b" became "other"',
        "1 new epoch: your own queries must not pool facts from before and after the change",
        "a comparison restarts, and its units so far stop counting: flag.variations.candidate.modelRoute",
    ]


@pytest.mark.parametrize(
    ("edit", "code"),
    [
        (["candidate: 0.5", "candidate: 0.4"], ExitCode.FINE),
        (["support_model_b", "other"], ExitCode.WRONG),
        (["[locale, plan]", "[plan]"], ExitCode.WRONG),
    ],
    ids=["ramp", "restart", "breaking"],
)
def test_the_check_for_restarts_passes_a_ramp(diff: Run, edit: list[str], code: ExitCode) -> None:
    change(*edit)
    ended = diff("--fail-on", "restart")
    assert (ended.code, "keeps its results" in ended.out) == (code, code == ExitCode.FINE)


def test_equal_files_have_no_changes(diff: Run) -> None:
    change("# The flag", "# A flag")
    ended = diff()
    assert ended.code == ExitCode.FINE
    assert ended.out == "no changes\n"


def test_the_json_has_every_change(diff: Run) -> None:
    Path("new", "route.yaml").unlink()
    ended = diff("--json")
    assert ended.code == ExitCode.FINE
    assert json.loads(ended.out) == [
        {
            "effect": "additive",
            "flag_key": "support_answer_model_route",
            "file": "old/route.yaml",
            "line": 3,
            "field": "flag.key",
            "what": "removed: support_answer_model_route",
            "restarts": False,
        }
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\nflag: [", "evidence: new/route.yaml:2: file: is not valid YAML"),
        ("", "evidence: new/route.yaml:1: file: is empty"),
        ("a" * 300_000, "evidence: new/route.yaml:0: file: has more than 256 KiB"),
    ],
)
def test_a_broken_file_is_reported_in_one_line(diff: Run, text: str, expected: str) -> None:
    Path("new", "route.yaml").write_text(text)
    ended = diff()
    assert ended.code == ExitCode.USAGE
    assert complaint(ended).startswith(expected)
