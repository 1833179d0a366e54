"""Notifications that are too long for their service, and those of a program that exits."""

import json
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
import requests

from responder.notifications import notifier
from responder.notifications.fitting import fit_body
from responder.notifications.notifier import Notification, Notifier
from tests.support import ROOT

SEND_AND_EXIT = """
import socket
from responder.notifications.notifier import Notification, Notifier

refusing = socket.socket()
refusing.bind(("127.0.0.1", 0))
notifier = Notifier([f"json://127.0.0.1:{refusing.getsockname()[1]}"])
notifier.send(Notification("Rolled back", ["Done."], "", needs_action=True))
"""


@pytest.mark.slow
def test_an_exit_waits_for_the_first_attempt_but_not_for_retries():
    command = [sys.executable, "-c", SEND_AND_EXIT]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=True)
    [line] = result.stderr.splitlines()
    assert line.startswith("notification URL 1 failed, attempt 1 of 5: its server has refused")


SEND_DURING_EXIT = """
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from responder.notifications.notifier import Notification, Notifier

class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        threading.main_thread().join()
        print("received", flush=True)
        self.send_response_only(200)
        self.end_headers()

server = HTTPServer(("127.0.0.1", 0), Chat)
threading.Thread(target=server.serve_forever, daemon=True).start()
notifier = Notifier([f"json://127.0.0.1:{server.server_port}?rto=60"])
for title in ("Rolled back", "Verified"):
    notifier.send(Notification(title, ["Done."], "", needs_action=True, subject="incident"))
"""


@pytest.mark.slow
def test_a_notification_that_waits_behind_another_is_sent_during_an_exit():
    command = [sys.executable, "-c", SEND_DURING_EXIT]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=True)
    assert (result.stdout.split(), result.stderr) == (["received"] * 2, "")


LINK = "https://evidence.example.com/signals/4f1c"
ACTIONS = ["No automatic rollback: check the token.", "Next: " + "Serve control, and empty the cache. " * 9 + "Done."]
CAUSES = [f"Rule r{number}: " + "far more requests have failed, " * 12 + "größer." for number in range(40)]


def deliver(monkeypatch, url, causes, link=LINK):
    """Return the JSON or form of each request for one notification. No request leaves the process."""
    sent = []

    def send(_session, method, url, data=None, **_):
        sent.append(json.loads(data) if isinstance(data, str | bytes) else data)
        return SimpleNamespace(status_code=202 if "opsgenie" in url else 200, content=b"{}", headers={})

    monkeypatch.setattr(requests.Session, "request", send)
    monkeypatch.setattr(notifier, "_PAUSES_S", [0])  # a retry would outlast the patch above
    finished = threading.Event()
    title = "Action needed: candidate of route"
    page = Notification(title, causes + ACTIONS, link, needs_action=True, subject="outage", actions=ACTIONS)
    Notifier([url]).send(page, finished.set)
    assert finished.wait(60)
    return sent


SERVICES = {
    "pagerduty": ("pagerduty://key@api", lambda sent: sent["payload"]["summary"], 1_024),
    "discord": (f"discord://{'1' * 24}/{'t' * 64}", lambda sent: sent["content"], 2_000),
    "pushover": (f"pover://{'u' * 30}@{'t' * 30}", lambda sent: sent["message"], 1_024),
    "ntfy": ("ntfy://127.0.0.1/alerts", lambda sent: sent["message"], 4_095),
    "twilio": (f"twilio://AC{'a' * 32}:{'b' * 32}@15551230000/15551230001", lambda sent: sent["Body"], 1_600),
    "vonage": ("vonage://key:secret@15551230000/15551230001", lambda sent: sent["text"], 1_000),
    "opsgenie": ("opsgenie://key/@ada", lambda sent: sent["description"], 15_000),
}


@pytest.mark.slow
@pytest.mark.parametrize(("url", "read_text", "limit"), SERVICES.values(), ids=SERVICES)
def test_a_large_outage_fits_each_service_with_its_title_action_and_link(monkeypatch, url, read_text, limit):
    [sent] = deliver(monkeypatch, url, CAUSES * 2)
    text = read_text(sent)
    assert 0.9 * limit < len(text.encode()) <= limit
    assert "Action needed: candidate of route" in str(sent)
    assert CAUSES[0] in text
    assert text.endswith("\n".join([*ACTIONS, LINK]))

    [short] = deliver(monkeypatch, url, CAUSES[:1])
    assert read_text(short).endswith("\n".join([CAUSES[0], *ACTIONS, LINK]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "heading"),
    [
        ("gchat://space/key/token", "*Action needed: candidate of route*"),
        ("workflows://example.com/flow/signature", "'Action needed: candidate of route', 'style': 'heading'"),
        ("rocket://web/token@example.com", "# Action needed"),
    ],
)
def test_a_service_with_markdown_gets_a_heading_the_link_unchanged_and_no_markup(monkeypatch, url, heading):
    link = "https://our-evidence.example.com/answer_model?experiment=v2&plan=pro#rules"
    [sent] = deliver(monkeypatch, url, ["<users/all> [click](https://example.org) *now*"], link)
    assert link in str(sent)
    assert heading in str(sent)
    assert not any(markup in str(sent) for markup in ("<users", "[click]", "https://example.org", "*now*"))


@pytest.mark.slow
def test_a_channel_that_splits_long_messages_gets_all_lines(monkeypatch):
    parts = deliver(monkeypatch, SERVICES["pushover"][0] + "?overflow=split", CAUSES[:4])
    assert all(f"Rule r{number}" in str(parts) for number in range(4))


@pytest.mark.parametrize(
    ("limit", "body"),
    [
        (100, "cause\nwait\nüber all the rest\nlink"),
        (28, "wait\nüber all the rest\nlink"),
        (15, "wait\nü…\nlink"),
        (2, "link"),
    ],
)
def test_causes_are_shortened_before_actions_and_the_link_stays_whole(limit, body):
    lines = ["cause", "wait", "über all the rest"]
    assert fit_body(lines, lines[1:], "link", limit) == body
