"""The tutorial leads from `evidence init` to a verified rollback in both languages, and on to the next release."""

import json
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.commands import running
from tests.support.http_requests import get
from tests.support.pages import Terminal, blocks, docs, exchanges, rehearse
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

PAGE = docs("tutorial")
CLIENT = ROOT / "client-ts"


def block(chapter, language):
    [only] = blocks(chapter, language, PAGE)
    return only.text


@contextmanager
def service(language, broker):
    code = block("4. Send traffic", "python")
    command = [sys.executable, "service.py"]
    if language == "ts":
        Path("node_modules").symlink_to(CLIENT / "node_modules")
        code = (ROOT / "examples" / "tutorial_service.mts").read_text()
        code = code.replace('"evidence-client"', json.dumps(str(CLIENT / "src" / "index.ts")))
        command = ["node", "service.mts"]
    Path(command[1]).write_text(code.replace("127.0.0.1:19092", broker))
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
            assert process.returncode == 0, errors
            assert "Traceback" not in errors
        finally:
            process.kill()


def go_on_to_the_next_release(terminal, log):
    assert "has reached finish" in terminal.type("set -e\n" + block("9. Finish the release", "sh"))
    rewrite, start = exchanges("10. Begin the next release", PAGE)
    rehearse(terminal, [rewrite])

    flagd = json.loads(Path("flagd.json").read_text())
    flagd["flags"]["answer"]["variants"]["v3"] = "gpt-4.1-mini"
    Path("edited.json").write_text(json.dumps(flagd))
    Path("edited.json").replace("flagd.json")
    until(lambda: "Start the canary, with v3" in log.read_text(), 120, "the request for approval")
    rehearse(terminal, [start])
    until(lambda: "exposures of v3, answered by gpt-4.1-mini" in log.read_text(), 120, "the new candidate")


@pytest.mark.embedded
@pytest.mark.timeout(900)
@pytest.mark.parametrize("language", ["python", "ts"])
def test_the_tutorial_ends_in_a_verified_rollback(language, tmp_path, monkeypatch, request):
    if language == "ts":
        request.getfixturevalue("node")
    monkeypatch.chdir(tmp_path)
    terminal = Terminal(tmp_path)
    rehearse(terminal, exchanges("2. Describe the release", PAGE))
    Path("flagd.json").write_text(block("2. Describe the release", "json"))

    _, *arguments = shlex.split(block("3. Start the pipeline", "sh"))
    production = {"EVIDENCE_LAKE": "production", "EVIDENCE_KAFKA_SECURITY_PROTOCOL": "SSL", "APPRISE_URLS": "invalid"}
    log = tmp_path / "dev.log"

    def take(chapter, result):
        rehearse(terminal, exchanges(chapter, PAGE))
        until(lambda: result in log.read_text(), 180, result)

    with running(production, *arguments, "--port=0", "--broker-port=0", log=log) as dev:
        try:
            until(lambda: "All data is temporary" in log.read_text(), 120, "the start")
            broker, page, lake = re.findall(r"^(?:Publish to|Open|Lake) +(.+)", log.read_text(), re.MULTILINE)
            with service(language, broker):
                expected = {*block("4. Send traffic", "text").splitlines()}
                until(lambda: expected <= {*log.read_text().splitlines()}, 60, "the names of the events")
                terminal.type(re.search("export .+", log.read_text())[0])
                take("5. Start the canary", "Step 1, canary: verified")
                until(lambda: "$0.0034" in get(page).text, 60, "the cost on the page")
                take("6. Start the A/B test", "Step 2, ab: verified")
                Path("outage").touch()
                until(lambda: "rolled back: " in log.read_text(), 150, "the rollback")
                until(lambda: re.search(r"<h1>Rolled back [^<]+, verified", get(page).text), 60, "the headline")
                assert "the responder rolls this flag back" in get(page).text
                if language == "python":
                    until(lambda: "Resume the A/B test" in log.read_text(), 240, "the request for approval")
                    take("8. Repair and resume", "Step 4, ab: applied")
                    go_on_to_the_next_release(terminal, log)
        finally:
            dev.send_signal(signal.SIGINT)
            assert dev.wait(60) == 0, log.read_text()

    assert not Path(lake).exists()
    assert not Path("production").exists()
    for port in re.findall(r":(\d+)", f"{broker} {page}"):
        with socket.socket() as client:
            assert client.connect_ex(("127.0.0.1", int(port)))
