"""Each test is in one part and one selection of `.ci/run`, and the hosted workflows run them all."""

import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support import ROOT
from tests.support.parts import COLLECTED, Part, Selection, part_of, selection_of

SLOW_PARTS = [part for part in Part if part is not Part.QUICK]
FETCH_KAFKA = "python -m tests.support.kafka.brokers fetch"


@dataclass
class CollectedTest:
    """What `part_of` and `selection_of` read from an item of pytest."""

    path: Path
    marks: list[pytest.MarkDecorator]
    fixturenames: list[str]
    name: str = "test_example[flagd]"

    def iter_markers(self) -> list[pytest.Mark]:
        return [decorator.mark for decorator in self.marks]


@pytest.mark.parametrize(
    ("marks", "fixtures", "source", "part"),
    [
        ([], ["tmp_path"], "", Part.QUICK),
        ([], [], "kafka_jars(), minio_server()", Part.QUICK),
        (["slow"], [], "", Part.COMPUTE),
        ([], [], "pytestmark = pytest.mark.slow\npytestmark = []", Part.COMPUTE),  # `make test` skips the file
        (["embedded"], [], "", Part.BROKERS),
        (["kafka"], [], "", Part.BROKERS),
        ([], ["start_apache"], "", Part.BROKERS),
        (["slow"], [], "kafka_jars()", Part.BROKERS),
        ([], ["browser"], "", Part.PROGRAMS),
        (["kafka"], ["node"], "", Part.PROGRAMS),
        (["embedded"], [], 'request.getfixturevalue("node")', Part.PROGRAMS),
        (["kafka"], [], 'shutil.which("go")', Part.PROGRAMS),
        (["slow"], [], "kafka_jars(), minio_server()", Part.PROGRAMS),
        (["slow"], [], "from tests.support.deployment.prometheus import promtool", Part.PROGRAMS),
    ],
)
def test_a_test_is_in_the_first_part_that_has_its_tools(tmp_path, marks, fixtures, source, part):
    file = tmp_path / "test_example.py"
    file.write_text(source)
    assert part_of(CollectedTest(file, [getattr(pytest.mark, name) for name in marks], fixtures)) is part


@pytest.mark.parametrize(
    ("marks", "selection"),
    [
        ([pytest.mark.slow], Selection.COMMIT),
        ([pytest.mark.slow, pytest.mark.nightly], Selection.NIGHTLY),
        ([pytest.mark.kafka, pytest.mark.nightly], Selection.NIGHTLY),
        ([pytest.mark.nightly], Selection.COMMIT),  # a quick test in a file with the mark
        ([pytest.mark.slow, pytest.mark.nightly(except_for=["flagd"])], Selection.COMMIT),
        ([pytest.mark.slow, pytest.mark.nightly(except_for=["flag", "unleash"])], Selection.NIGHTLY),
    ],
)
def test_only_marked_slow_tests_are_nightly(
    tmp_path: Path, marks: list[pytest.MarkDecorator], selection: Selection
) -> None:
    file = tmp_path / "test_example.py"
    file.touch()
    assert selection_of(CollectedTest(file, marks, [])) is selection


@pytest.mark.parametrize("run", ["quick", pytest.param("slow", marks=pytest.mark.slow)])
def test_each_test_of_this_run_is_in_exactly_one_part(request, run):
    """It runs once with the quick tests and once with the slow tests, and so sees all tests in a whole run."""
    for item in request.session.items:
        [mark] = item.iter_markers("part")
        is_slow = item.get_closest_marker("slow") is not None
        assert mark.kwargs["name"] in (SLOW_PARTS if is_slow else [Part.QUICK]), item.nodeid


@pytest.mark.slow
def test_the_exceptions_of_nightly_marks_name_existing_cases(request: pytest.FixtureRequest) -> None:
    """Otherwise, renaming a case would remove it from the run of a commit."""
    tests = {item.nodeid for item in request.config.stash[COLLECTED]}
    for item in request.config.stash[COLLECTED]:
        function = item.nodeid.partition("[")[0]
        for mark in item.iter_markers("nightly"):
            assert {f"{function}[{case}]" for case in mark.kwargs.get("except_for", ())} <= tests


def collect(*command: str, folder: str) -> list[str]:
    """Return the IDs of the tests in a folder that a command would run."""
    variables = os.environ | {"PYTEST_ADDOPTS": f"--collect-only -o verbosity_test_cases=-1 {folder}", "MAKEFLAGS": ""}
    output = subprocess.check_output(command, cwd=ROOT, env=variables, text=True)
    return [line for line in output.splitlines() if line.startswith("tests/") and "::" in line]


@pytest.mark.slow
@pytest.mark.nightly(except_for=["tests/stored_lakes"])
@pytest.mark.parametrize("folder", ["tests/stored_lakes", "tests"])
def test_the_recipes_run_each_test_in_exactly_one_selection(folder: str) -> None:
    make = ("make", "--assume-old=venv")
    quick = collect(*make, "quick", folder=folder)
    commit = collect(*make, "test-slow", "SELECTION=commit", folder=folder)
    nightly = collect(*make, "test-slow", "SELECTION=nightly", folder=folder)

    assert all([quick, commit, nightly])
    assert sorted(quick + commit + nightly) == sorted(collect(".venv/bin/pytest", folder=folder))


def jobs_of(workflow: str) -> dict[str, Any]:
    return yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"]


@pytest.mark.parametrize(("workflow", "command"), [("ci.yml", ".ci/run"), ("nightly.yml", ".ci/run all")])
def test_the_workflow_runs_every_part(workflow, command):
    job = jobs_of(workflow)["tests"]
    assert job["strategy"]["matrix"] == {"part": [*Part]}
    assert {"run": command + " ${{ matrix.part }}"} in job["steps"]


def test_a_release_is_packaged_only_after_all_tests() -> None:
    jobs = jobs_of("release.yml")
    assert jobs["tests"] == {"uses": "./.github/workflows/nightly.yml"}
    assert jobs["packages"]["needs"] == "tests"


@pytest.fixture
def commands_of(tmp_path):
    """Give a function that runs `.ci/run` with programs that only record their calls, and returns these calls."""
    programs, calls = tmp_path / ".venv/bin", tmp_path / "calls"
    programs.mkdir(parents=True)
    for name in ("apt-get", "make", "micromamba", "python", "python3.15"):
        (programs / name).write_text(f'#!/bin/sh\necho {name} "$@" >> "$CALLS"\n')
        (programs / name).chmod(0o755)
    for name in ("bash", "dirname"):
        (programs / name).symlink_to(shutil.which(name))
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")

    def run(*arguments):
        calls.write_text("")
        subprocess.run([script, *arguments], env={"PATH": programs, "CALLS": calls}, capture_output=True, check=True)
        return set(calls.read_text().splitlines())

    return run


def test_the_parts_together_do_what_the_whole_run_does(commands_of):
    in_parts = set().union(*(commands_of("all", part) for part in Part))
    whole_run = commands_of("all")
    assert whole_run - in_parts == {"make test-slow"}
    assert in_parts - whole_run == {f"make test-slow PART={part}" for part in SLOW_PARTS}


@pytest.mark.parametrize("part", [[], *([part] for part in Part)], ids=str)
def test_a_commit_leaves_out_only_the_nightly_work(commands_of: Callable[..., set[str]], part: list[str]) -> None:
    everything = commands_of("all", *part) - {"make bench-small"}
    assert commands_of(*part) == {f"{call} SELECTION=commit" if "test-slow" in call else call for call in everything}


@pytest.mark.parametrize(
    ("part", "commands"),
    [
        (Part.QUICK, {"make test", "make newest", "make quick-newest", "make site"}),
        (Part.COMPUTE, {"make test-slow PART=compute"}),
        (Part.BROKERS, {FETCH_KAFKA, "make test-slow PART=brokers", "make bench-small"}),
    ],
)
def test_a_part_installs_only_its_own_tools(commands_of, part, commands):
    assert commands_of("all", part) == {"make venv", *commands}


def test_the_part_with_programs_installs_all_tools(commands_of):
    words = " ".join(commands_of(Part.PROGRAMS)).split()
    assert {"chromium", "prometheus", "prometheus-alertmanager"} <= {*words}
    assert {"minio-server", "tests.support.kafka.brokers"} <= {*words}


@pytest.mark.parametrize("name", ["broker", ""])
def test_an_unknown_part_is_a_usage_error(commands_of, name):
    with pytest.raises(subprocess.CalledProcessError, match="exit status 2"):
        commands_of(name)
