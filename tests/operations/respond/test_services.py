"""Each flag service gets the documented request, only with --apply, and never after a restart."""

import json
import os

import pytest
import yaml

from operations.respond.flagd import FlagdFile
from operations.respond.rollback import Rollback, RollbackRefused
from operations.respond.services import flag_service
from tests.operations.respond.doubles import DOUBLES
from tests.signals.test_signal import SIGNAL

BEFORE = "2026-01-01T00:00:00.1234567Z"
AFTER = "2999-01-01T00:00:00Z"


def rollback(flag_key="a/b", *, apply=True):
    return Rollback(SIGNAL.model_copy(update={"flag_key": flag_key}), "fallback", apply)


def roll_back(name, double, token="token", **options):  # noqa: S107
    name = name.partition("_")[0]
    project = "17" if name == "flagsmith" else "my-project"
    with double.serving() as url:
        flag_service(name, url=url, token=token, project=project, environment="production").roll_back(
            rollback(**options)
        )


@pytest.mark.parametrize("name", DOUBLES)
def test_the_flag_is_changed(name):
    double = DOUBLES[name](BEFORE)
    roll_back(name, double)
    assert double.changes == [double.expected]


@pytest.mark.parametrize("name", DOUBLES)
@pytest.mark.parametrize(
    ("changed", "options", "reason"),
    [(AFTER, {}, "changed after the signal"), (BEFORE, {"apply": False}, "dry run"), (BEFORE, {"token": "x"}, "401")],
)
def test_the_flag_is_left_alone(name, changed, options, reason):
    double = DOUBLES[name](changed)
    with pytest.raises(RollbackRefused, match=reason):
        roll_back(name, double, **options)
    assert double.changes == []


@pytest.mark.parametrize(("name", "dump"), [("flags.json", json.dumps), ("flags.yaml", yaml.safe_dump)])
def test_a_flagd_file_is_changed_until_someone_edits_it(tmp_path, name, dump):
    variants = {"candidate": "on", "fallback": "a"}
    flags = {key: {"variants": {**variants}, "defaultVariant": "candidate", "targeting": {"if": []}} for key in "abc"}
    file = tmp_path / name
    file.write_text(dump({"flags": flags}))
    os.utime(file, (1, 1))

    flagd = FlagdFile(file)
    flagd.roll_back(rollback("a"))
    flagd.roll_back(rollback("b"))
    os.utime(file, (4e9, 4e9))
    with pytest.raises(RollbackRefused, match="changed after the signal"):
        flagd.roll_back(rollback("c"))

    rolled_back = {"variants": variants, "defaultVariant": "fallback"}
    assert yaml.safe_load(file.read_text())["flags"] == flags | {"a": rolled_back, "b": rolled_back}
    assert yaml.safe_load((tmp_path / f"{name}.1000000.bak").read_text())["flags"] == flags
