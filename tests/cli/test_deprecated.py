"""Settings, commands and options of earlier versions are accepted, or refused with the name of their replacement."""

import os
import sys

import pytest

from cli.deprecated import COMMANDS, OPTIONS, SETTINGS
from cli.main import load_command, main
from contracts.errors import SettingsError
from pipeline.runtime.settings import describe_settings


def parsed(line: str) -> dict:
    """Return the arguments that a command line gives to its function."""
    name, *words = line.split()
    command = load_command(name)
    if hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    return command.make_context(name, words).params


def exit_code(monkeypatch: pytest.MonkeyPatch, line: str) -> int:
    monkeypatch.setattr(sys, "argv", ["evidence", *line.split()])
    with pytest.raises(SystemExit) as ended:
        main()
    return ended.value.code or 0


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("worker --stop-at-end", "worker --stop-at-end"),
        ("contracts check flags --fail-on warning --format=json", "contracts check flags --strict --json"),
        ("contracts check --fail-on error", "contracts check"),
        ("dlq replay --offset outcomes/5/17 --rate=10 --dry-run", "dlq replay --at=outcomes/5/17 --dry-run"),
        ("demo --json", "demo"),
        ("traffic --seed 1 --rate 5 --units 100", "traffic --rate 5"),
    ],
)
def test_deprecated_options_are_translated_to_current_options(former: str, current: str) -> None:
    assert parsed(former) == parsed(current)


def test_a_removed_option_without_a_replacement_is_an_error() -> None:
    """If --to were ignored, the records would go to a different topic than the user asked for."""
    with pytest.raises(SettingsError, match="--to is gone; records go to the topic that they came from"):
        parsed("dlq replay --to elsewhere")
    with pytest.raises(SettingsError, match="contracts export is gone; use `evidence contracts schema`"):
        load_command("contracts export")([], standalone_mode=False)


@pytest.mark.parametrize("command", [name for name, each in COMMANDS.items() if each.json])
def test_a_removed_command_does_nothing_and_says_why(
    capsys: pytest.CaptureFixture[str], command: str, monkeypatch
) -> None:
    assert exit_code(monkeypatch, f"{command} --any option --json") == 0
    assert capsys.readouterr() == (
        f"{COMMANDS[command].json}\n",
        f"evidence: evidence {command} is gone; {COMMANDS[command].advice}\n",
    )


def test_a_removed_setting_is_ignored_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("EVIDENCE_BREAKER_SHARE", "0.5")
    assert exit_code(monkeypatch, "resume") == 0
    assert "EVIDENCE_BREAKER_SHARE" not in os.environ
    assert capsys.readouterr().err.startswith("evidence: EVIDENCE_BREAKER_SHARE is gone; ")


def test_current_options_are_not_deprecated() -> None:
    assert SETTINGS.keys().isdisjoint(row.name for row in describe_settings())
    for name, options in OPTIONS.items():
        first, *rest = name.split()
        command = load_command(first)
        for word in rest:
            command = command.commands[word]
        today = {option for parameter in command.params if not parameter.hidden for option in parameter.opts}
        assert today.isdisjoint(options)
