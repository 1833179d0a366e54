"""For each common reason, `evidence dlq show` prints a command that settles all dead letters of that kind."""

import json
import shlex
import sys
from datetime import UTC, datetime, timedelta
from string import ascii_lowercase

import pytest

from cli.main import main
from operations.publishing import SyntheticMessage
from tests.support.commands import environment
from tests.support.deployment.deployment import Deployment

pytestmark = pytest.mark.nightly

NOW = datetime.now(UTC).replace(microsecond=0)


def zoneless(**shift):
    return (NOW + timedelta(**shift)).replace(tzinfo=None).isoformat()


FAULTS = {
    "local time": ({"timestamp": zoneless(hours=-4)}, "--zone UTC-04:00"),
    "old time in UTC": ({"timestamp": zoneless(days=-2)}, "--zone UTC"),
    "clock": ({"timestamp": zoneless(hours=1) + "Z"}, "--shift -1h"),
    "flag": ({"flagKey": "{flag}x"}, "--set flagKey={flag}"),
    "model as variation": ({"variation": "b"}, "--set variation=candidate"),
    "quote": ({"variation": "candidate'; ls"}, "--set variation=candidate"),
    "unit": ({"unitId": None, "conversation": "{unit}"}, "--rename conversation=unitId"),
    "event": ({"event": None}, "--set event=done"),
    "two faults": ({"event": None, "variation": "Control"}, "--set event=done --set variation=control"),
    "no variation": ({"variation": None}, "dismiss --like"),
    "control character": ({"variation": "control\x1b"}, "--set variation=control"),
    "not JSON": (b"resolved=true", "dismiss --like"),
}
FLAGS = {name: letter * 5 for name, letter in zip(FAULTS, ascii_lowercase, strict=False)}


def messages_of(name):
    changes, _ = FAULTS[name]
    for number in range(3):
        unit = f"{FLAGS[name]}{number}"
        event = {"event": "done", "flagKey": "{flag}", "unitId": unit, "variation": "control", "resolved": True}
        value = changes
        if isinstance(changes, dict):
            value = json.dumps(event | changes).replace("{flag}", FLAGS[name]).replace("{unit}", unit).encode()
        yield SyntheticMessage("outcome", unit.encode(), value, int(NOW.timestamp()) * 1000)


@pytest.fixture(scope="module")
def refused(apache, tmp_path_factory):
    """Give a deployment whose worker has refused all faults, each under a flag of its own."""
    deployment = Deployment.make(apache.bootstrap, tmp_path_factory.mktemp("advice"), partitions=1)
    flags = deployment.settings.flags
    template = (flags / "route.yaml").read_text()
    for flag in FLAGS.values():
        (flags / f"{flag}.yaml").write_text(template.replace("key: route", f"key: {flag}"))
    deployment.produce(deployment.producer(), [message for name in FAULTS for message in messages_of(name)])
    deployment.read_to_end()
    return deployment


@pytest.fixture
def evidence(refused, monkeypatch, capsys):
    for name, value in environment(refused.settings).items():
        monkeypatch.setenv(name, value)

    def run(command):
        monkeypatch.setattr(sys, "argv", shlex.split(command))
        with pytest.raises(SystemExit) as ended:
            main()
        output = capsys.readouterr()
        assert not ended.value.code, output
        return output.out

    return run


@pytest.mark.parametrize("name", FAULTS)
def test_the_first_command_settles_all_dead_letters_of_its_kind(refused, evidence, name):
    def waiting():
        return sum(group["letters"] for group in json.loads(evidence("evidence dlq ls --json")))

    letters = [letter for letter in refused.letters() if letter.key.decode()[:-1] == FLAGS[name]]
    shown = evidence(f"evidence dlq show {'/'.join(map(str, letters[0].origin))}")
    command = next(line.strip() for line in shown.splitlines() if line.startswith("  evidence dlq"))
    assert FAULTS[name][1].format(flag=FLAGS[name]) in command

    before = waiting()
    evidence(command)
    assert before - waiting() == len(letters)


def test_workers_accept_what_the_commands_have_replayed(refused):
    letters = refused.letters()
    refused.read_to_end()
    assert [letter for letter in refused.letters() if letter.reason != "no_exposure"] == letters
