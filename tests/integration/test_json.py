"""The --json output of commands keeps its fields. tests/public_interface covers the commands that need no Kafka."""

import json
import sys
from dataclasses import replace
from typing import Any

import pytest

from cli.main import main
from tests.support.commands import environment
from tests.support.deployment.deployment import Deployment, outcome, pair
from tests.support.pipeline import lab
from tests.support.released_interface import assert_fields_kept


def test_json_output_keeps_its_fields(
    on_apache: Deployment, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed(command: str, *arguments: str) -> Any:
        monkeypatch.setattr(sys, "argv", ["evidence", *command.split(), *arguments, "--json"])
        with pytest.raises(SystemExit):
            main()
        output = capsys.readouterr()
        assert output.out, output.err
        found = json.loads(output.out)
        assert_fields_kept(command, found if isinstance(found, list) else [found])
        return found

    for name, value in environment(on_apache.settings).items():
        monkeypatch.setenv(name, value)
    wrong = [outcome(f"w{number}", 1, resolved="yes") for number in range(20)]
    on_apache.publish([*pair("u", 0), *wrong, replace(wrong[0], value=b"{")])
    on_apache.read_to_end()

    printed("status")
    printed("doctor")
    letters = printed("dlq ls")
    printed("dlq show", letters[0]["newest"])
    printed("dlq replay", "--dry-run")
    printed("verify")
    printed("export delta")
    monkeypatch.setenv("EVIDENCE_SIGNALS_TOPIC", f"{on_apache.settings.signals_topic}-missing")
    printed("topics check")
    printed("topics create")

    changed = on_apache.home / "changed"
    changed.mkdir()
    (changed / "route.yaml").write_text(lab.FLAG.replace("window: 24h", "window: 2h"))
    printed("contracts diff", str(on_apache.home / "flags"), str(changed))
    (changed / "route.yaml").write_text("flag: {}")
    printed("contracts check", str(changed))
