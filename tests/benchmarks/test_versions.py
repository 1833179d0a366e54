"""The comparison of two versions reports each changed result, and nothing else."""

import shutil
import time
from dataclasses import replace

import pytest

from benchmarks.versions.differences import ABSENT, Results, differences
from benchmarks.versions.flag_history import RELEASES, FlagHistory
from benchmarks.versions.installation import CHECKOUT, install
from benchmarks.versions.releases import compare_releases
from benchmarks.versions.report import Report
from benchmarks.versions.session import Shell
from contracts.events import MODELS
from contracts.flags import load_contract
from hatch_build import PACKAGES


def changes(before, after):
    return [(found.field, found.before, found.after) for found in differences(Results("day 1", "r", before, after))]


def lines_of(*results):
    report = Report("Readouts")
    for number, (before, after) in enumerate(results):
        report.add(Results(f"day {number}", "readout", before, after))
    return "\n".join(report.lines())


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param({"value": 0.3}, {"value": 0.1 + 0.2}, [], id="rounding"),
        pytest.param({"value": 2}, {"value": 2.0}, [], id="a whole number"),
        pytest.param({"value": 0.3}, {"value": 0.30001}, [(".value", 0.3, 0.30001)], id="a figure"),
        pytest.param({"units": 10**8}, {"units": 10**8 + 1}, [(".units", 10**8, 10**8 + 1)], id="a count"),
        pytest.param({"fired": False}, {"fired": 0}, [(".fired", False, 0)], id="a type"),
        pytest.param({"step": None}, {}, [(".step", None, ABSENT)], id="a lost field"),
        pytest.param({"step": ""}, {"step": "pause"}, [(".step", "", "pause")], id="an empty text"),
        pytest.param({"notes": []}, {"notes": ["late"]}, [(".notes[0]", ABSENT, "late")], id="a further item"),
        pytest.param("a\nb\nc", "a\nB\nc", [("", "b", "B")], id="a line"),
        pytest.param(
            [{"name": "cost", "verdict": "open"}],
            [{"name": "new"}, {"name": "cost", "verdict": "worse"}],
            [("[cost].verdict", "open", "worse"), ("[new]", ABSENT, {"name": "new"})],
            id="named items",
        ),
    ],
)
def test_the_innermost_changed_values_are_found(before, after, expected):
    assert changes(before, after) == expected


def test_a_report_counts_the_inputs_of_each_field_and_shows_added_keys_apart():
    text = lines_of(
        ({"days": [{"low": 1, "high": 2}]}, {"days": [{"low": 3, "high": 4}], "since": 0}),
        ({"days": [{"low": 1}]}, {"days": [{"low": 2}]}),
        ({"days": []}, {"days": [], "since": "noon"}),
    )
    assert text.splitlines() == [
        "# Readouts: of 3 results, 2 have changed values and 2 added keys",
        "",
        "## readout.days, in 2",
        "Fields: low, high",
        "Example: days[0].low of day 0",
        "  - 1",
        "  + 3",
        "",
        "## Added keys, with their longest value",
        'readout.since, in 2: "noon"',
    ]


def test_a_command_that_both_versions_refuse_is_not_passed_over_in_silence():
    refused = {"exit_code": 2, "output": "", "error": "no lake"}
    unhealthy = {"exit_code": 1, "output": {"problems": 1}, "error": ""}
    assert lines_of((unhealthy, unhealthy), (refused, refused)).endswith("both versions refuse\nday 1")


def test_a_shell_hides_its_folder_and_its_clock_but_not_the_times_of_events(tmp_path):
    shell = Shell(tmp_path, "127.0.0.1:1", {"PATH": "/usr/bin:/bin"}, began=time.time())
    command = """printf '["%s", "%s", "2026-06-01T09:00:00Z"]' "$PWD" "$(date -u +%FT%TZ)"; echo no >&2; exit 4"""
    assert shell.run(command) == {
        "exit_code": 4,
        "output": ["<folder>", "<now>", "2026-06-01T09:00:00Z"],
        "error": "no",
    }


def test_an_example_gets_the_own_broker_instead_of_the_default_address(tmp_path):
    shell = Shell(tmp_path, "127.0.0.1:1", {}, began=time.time())
    assert shell.run("echo localhost:9092")["output"] == "<broker>\n"


@pytest.mark.parametrize("has_plan", [False, True])
def test_the_flag_files_and_events_of_the_history_are_valid(has_plan):
    history = FlagHistory(int(time.time()), has_plan)
    for release in RELEASES:
        assert load_contract(history.flag_file(release, until=0), "answer.yaml").experiment_key == release.key
    for message in history.outage():
        MODELS[message.kind].model_validate_json(message.value)


def test_an_unknown_commit_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="'v0' is no commit of this clone"):
        install("v0", tmp_path)


@pytest.mark.nightly
@pytest.mark.slow
def test_a_version_with_another_next_step_differs_in_that_step_and_in_no_figure(tmp_path):
    for package in (*PACKAGES, "benchmarks"):
        shutil.copytree(CHECKOUT.sources / package, tmp_path / package)
    with (tmp_path / "benchmarks" / "releases" / "release.py").open("a") as file:
        file.write("_readout = readout\n")
        file.write("def readout(observed): return msgspec.structs.replace(_readout(observed), next_step='pause')\n")

    results = [*compare_releases(replace(CHECKOUT, sources=tmp_path), range(3, 4))]

    found = [(change.input, change.field, change.after) for pair in results for change in differences(pair)]
    assert len(results) > len(found)
    assert found == [
        ("seed 3, day 1", ".next_step", "start_canary"),
        ("seed 3, day 2", ".next_step", "continue"),
        ("seed 3, day 3", ".next_step", "start_test"),
    ]
