"""Each test is in one part of `.ci/run`, and the hosted workflow runs every part."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.support import ROOT
from tests.support.parts import Part, part_of

SLOW_PARTS = [part for part in Part if part is not Part.QUICK]
FETCH_KAFKA = "python -m tests.support.kafka.brokers fetch"


@dataclass
class CollectedTest:
    """What `part_of` reads from an item of pytest."""

    path: Path
    marks: list[str]
    fixturenames: list[str]

    def iter_markers(self):
        return [getattr(pytest.mark, name).mark for name in self.marks]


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
    assert part_of(CollectedTest(file, marks, fixtures)) is part


@pytest.mark.parametrize("run", ["quick", pytest.param("slow", marks=pytest.mark.slow)])
def test_each_test_of_this_run_is_in_exactly_one_part(request, run):
    """It runs once with the quick tests and once with the slow tests, and so sees all tests in a whole run."""
    for item in request.session.items:
        [mark] = item.iter_markers("part")
        is_slow = item.get_closest_marker("slow") is not None
        assert mark.kwargs["name"] in (SLOW_PARTS if is_slow else [Part.QUICK]), item.nodeid


def test_the_workflow_runs_every_part():
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["tests"]
    assert job["strategy"]["matrix"] == {"part": [*Part]}
    assert {"run": ".ci/run ${{ matrix.part }}"} in job["steps"]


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
    in_parts = set().union(*map(commands_of, Part))
    whole_run = commands_of()
    assert whole_run - in_parts == {"make test-slow"}
    assert in_parts - whole_run == {f"make test-slow PART={part}" for part in SLOW_PARTS}


@pytest.mark.parametrize(
    ("part", "commands"),
    [
        (Part.QUICK, {"make test", "make newest", "make site"}),
        (Part.COMPUTE, {"make test-slow PART=compute"}),
        (Part.BROKERS, {FETCH_KAFKA, "make test-slow PART=brokers"}),
    ],
)
def test_a_part_installs_only_its_own_tools(commands_of, part, commands):
    assert commands_of(part) == {"make venv", *commands}


def test_the_part_with_programs_installs_all_tools(commands_of):
    words = " ".join(commands_of(Part.PROGRAMS)).split()
    assert {"chromium", "prometheus", "prometheus-alertmanager"} <= {*words}
    assert {"minio-server", "nodejs=22", "tests.support.kafka.brokers"} <= {*words}


@pytest.mark.parametrize("name", ["broker", ""])
def test_an_unknown_part_is_a_usage_error(commands_of, name):
    with pytest.raises(subprocess.CalledProcessError, match="exit status 2"):
        commands_of(name)
