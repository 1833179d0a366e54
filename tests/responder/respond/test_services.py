"""Each flag service gets the documented request, only with --apply, and never after a restart."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from responder.flag_services import SERVICE_NAMES, flag_service
from responder.flag_services.flagd import FlagdFile
from responder.flag_services.rollback import FlagServiceUnavailable, RollbackRefused, RollbackRequest
from tests.support.flag_services.apis import DOUBLES
from tests.support.signals.example import SIGNAL

BEFORE = "2026-01-01T00:00:00.1234567Z"
AFTER = "2999-01-01T00:00:00Z"


@pytest.mark.parametrize("name", SERVICE_NAMES)
def test_each_service_has_a_double_of_its_api_and_a_row_in_the_manual(name):
    assert name in {*DOUBLES, "flagd", "webhook"}  # these two have no vendor's API
    manual = Path(__file__).parents[3] / "docs" / "flag-services.md"
    assert f"\n| `{name}` |" in manual.read_text(encoding="utf-8")


def rollback(flag_key="a/b", *, apply=True):
    return RollbackRequest(SIGNAL.model_copy(update={"flag_key": flag_key}), "fallback", apply)


def roll_back(name, double, token="token", environment="production", **options):  # noqa: S107
    name = name.partition("_")[0]
    project = "17" if name == "flagsmith" else "my-project"
    with double.serving() as url:
        flag_service(name, url=url, token=token, project=project, environment=environment).roll_back(
            rollback(**options)
        )


@pytest.mark.parametrize("name", DOUBLES)
def test_a_rollback_changes_the_flag_in_each_service(name):
    double = DOUBLES[name](BEFORE)
    roll_back(name, double)
    assert double.changes == [double.expected]


@pytest.mark.parametrize("name", DOUBLES)
@pytest.mark.parametrize(
    ("changed", "options", "reason"),
    [(AFTER, {}, "changed after the signal"), (BEFORE, {"apply": False}, "dry run"), (BEFORE, {"token": "x"}, "401")],
)
def test_a_refused_rollback_leaves_the_flag_unchanged(name, changed, options, reason):
    double = DOUBLES[name](changed)
    with pytest.raises(RollbackRefused, match=reason):
        roll_back(name, double, **options)
    assert double.changes == []


@pytest.mark.parametrize(("name", "dump"), [("flags.json", json.dumps), ("flags.yaml", yaml.safe_dump)])
def test_a_flagd_flag_is_rolled_back_unless_it_was_edited_after_the_signal(tmp_path, name, dump):
    variants = {"candidate": "on", "fallback": "a"}
    flags = {key: {"variants": {**variants}, "defaultVariant": "candidate", "targeting": {"if": []}} for key in "abc"}
    file = tmp_path / name
    file.write_text(dump({"flags": flags}))
    os.utime(file, (1, 1))

    flagd = FlagdFile(file)
    flagd.roll_back(rollback("a"))
    assert yaml.safe_load((tmp_path / f"{name}.1000000.bak").read_text())["flags"] == flags
    flagd.roll_back(rollback("a"))
    edited = yaml.safe_load(file.read_text())
    edited["flags"]["c"]["state"] = flags["c"]["state"] = "ENABLED"
    file.write_text(dump(edited))
    os.utime(file, (4e9, 4e9))
    flagd.roll_back(rollback("b"))
    with pytest.raises(RollbackRefused, match="changed after the signal"):
        flagd.roll_back(rollback("c"))

    rolled_back = {"variants": variants, "defaultVariant": "fallback"}
    assert yaml.safe_load(file.read_text())["flags"] == flags | {"a": rolled_back, "b": rolled_back}


@pytest.mark.parametrize("name", [name for name in DOUBLES if not name.startswith("statsig")])
def test_a_dry_run_finds_a_wrong_environment(name):
    with pytest.raises(RollbackRefused, match=r"no environment prod; set --environment to production|HTTP 404"):
        roll_back(name, DOUBLES[name](BEFORE), environment="prod", apply=False)


@pytest.mark.parametrize("name", DOUBLES)
def test_a_dry_run_finds_a_missing_flag(name):
    with pytest.raises(RollbackRefused, match="400: it has no such feature" if name == "growthbook" else "404"):
        roll_back(name, DOUBLES[name](BEFORE), flag_key="other", apply=False)


def test_statsig_says_that_its_defaults_are_unknown_and_guesses_no_group():
    double = DOUBLES["statsig"](BEFORE)
    with pytest.raises(RollbackRefused, match="default values, which the responder cannot read"):
        roll_back("statsig", double, apply=False)
    [groups] = (answer["data"]["groups"] for answer in double.answers.values())
    groups.append({"name": "Test 2"})
    with pytest.raises(RollbackRefused, match="no group in Statsig is candidate"):
        roll_back("statsig", double)
    groups[-1]["name"] = "Candidate"
    roll_back("statsig", double)
    assert [change for _, _, change in double.changes] == [{"group_names": ["Candidate"]}]


def test_optimizely_must_permit_and_apply_the_change():
    double = DOUBLES["optimizely"](BEFORE)
    ruleset = double.answers[double.expected[1]]
    double.reply = lambda _: ruleset
    with pytest.raises(RollbackRefused, match="has not applied the change"):
        roll_back("optimizely", double)
    del ruleset["update_url"]
    with pytest.raises(RollbackRefused, match="the token may not change"):
        roll_back("optimizely", double, apply=False)


def test_requests_obey_the_rate_limit_and_retry_after(monkeypatch):
    pauses = []
    clock = SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    monkeypatch.setattr("responder.flag_services.api.time", clock)
    double = DOUBLES["optimizely"](BEFORE)
    double.status = 429
    with double.serving() as url:
        service = flag_service("optimizely", url=url, token="token", project="my-project", environment="production")
        for problem in ("HTTP 429", "asked for a pause"):
            with pytest.raises(FlagServiceUnavailable, match=problem):
                service.roll_back(rollback())
        assert pauses == pytest.approx([0, 0.6])
        clock.sleep(30)
        double.status = 200
        service.roll_back(rollback())
    assert len(double.changes) == 1


@pytest.mark.parametrize(("before", "after"), [("off", "off"), ("candidate", "fallback")])
def test_optimizely_changes_its_default_only_if_that_is_harmful(before, after):
    double = DOUBLES["optimizely"](BEFORE)
    ruleset = double.answers[double.expected[1]]
    ruleset["default_variation_key"] = before
    roll_back("optimizely", double)
    roll_back("optimizely", double)
    assert (ruleset["default_variation_key"], len(double.changes)) == (after, 1)
